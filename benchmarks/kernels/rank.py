"""The process of `kernels` for one model: `MODEL STEPS REPEATS FOLDER CONTENDER...`."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import isclose
from pathlib import Path
from shutil import rmtree
from statistics import median
from timeit import repeat

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.kernels.models import ADAM, CASES, LR, Case, losses, settings_of_task
from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.torch_support import kernels
from hpctrain.train.__main__ import main as train

NUM_WARM_UP_STEPS = 2
LOSS_TOLERANCE = 1e-4
OF_ALL_JOBS = "run.curves=false", "run.progress=none", "run.log_every=1", "training.evaluate_every=0"


def flops_of(case: Case) -> int:
    """Of the products and convolutions of a step. The counter does not see into fused attention and recurrence."""
    model, (inputs, targets) = case.model(), case.batch()
    without_onednn = torch.backends.mkldnn.flags(enabled=False, allow_tf32=None)
    with without_onednn, sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        losses(model(inputs), targets).mean().backward()
    return int(counter.get_total_flops())


def best_rate() -> float:
    """FLOP/s of a large product, by the fastest of MKL, oneDNN and NumPy's library."""
    a, b = torch.randn(2048, 512), torch.randn(512, 512)

    def seconds_of(multiply: Callable[[], object]) -> float:
        return min(repeat(multiply, number=1, repeat=10))

    seconds = [seconds_of(partial(torch.mm, a, b)), seconds_of(partial(np.matmul, a.numpy(), b.numpy()))]
    seconds.append(seconds_of(partial(torch.ops.mkldnn._linear_pointwise, a, b, None, "none", [], "")))
    return 2 * a.numel() * b.shape[1] / min(seconds)


def plain_loop(case: Case, num_steps: int, *, is_tuned: bool) -> tuple[list[float], float]:
    """The seconds of each step, and the loss of the last."""
    model, (inputs, targets) = case.model(), case.batch()
    if is_tuned and inputs.dim() == 4:
        model = model.to(memory_format=torch.channels_last)
    optimizer = torch.optim.Adam(model.parameters(), LR, fused=True)
    seconds = []
    with kernels.using("auto" if is_tuned else "torch"):
        for _ in range(num_steps):
            start = time.perf_counter()
            optimizer.zero_grad()
            loss = losses(model(inputs), targets).mean()
            loss.backward()
            optimizer.step()
            seconds.append(time.perf_counter() - start)
    return seconds, loss.item()


def settings_of_numpy(case: Case, folder: Path) -> list[str]:
    """A built-in model, and data of the shape of the batch."""
    model = [f"model.{setting}" for setting in (*case.built_in.split(), "dropout=0", "engine=numpy")]
    job = [*model, *ADAM, f"training.batch_size={case.batch_size}", "data.test_fraction=0"]
    if case.num_tokens:
        return [*job, "data.source=stdlib", f"data.context={case.sample_shape[0]}"]
    inputs, targets = case.batch()
    np.savez(folder / "data.npz", x=inputs.numpy(), y=targets.numpy())
    return [*job, "data.source=npy", f"data.path={folder / 'data.npz'}"]


def train_job(case: Case, num_steps: int, folder: Path, settings: Sequence[str]) -> tuple[list[float], float]:
    """The seconds of each step, and the loss of the last."""
    run_dir, empty = folder / "run", folder / "job.toml"
    empty.touch()
    if code := train([str(empty), *OF_ALL_JOBS, *settings, f"training.max_steps={num_steps}", f"run.dir={run_dir}"]):
        sys.exit(code)
    num_weights = json.loads((run_dir / "summary.json").read_text())["num_weights"]
    if not isclose(num_weights, sum(weights.numel() for weights in case.model().parameters()), rel_tol=0.002):
        sys.exit(f"the model of {settings} has {num_weights:,} weights, which is not the model of the other contenders")
    steps = [line for line in map(json.loads, (run_dir / "metrics.jsonl").read_text().splitlines()) if "loss" in line]
    rmtree(run_dir)
    return [sum(step["seconds"].values()) for step in steps], steps[-1]["loss"]


def main(name: str, steps: str, repeats: str, folder_name: str, *contenders: str) -> None:
    """Append the samples to the file in the folder."""
    keep_freed_memory()
    case, folder, num_steps = CASES[name], Path(folder_name), NUM_WARM_UP_STEPS + int(steps)
    trainers = {
        "torch": partial(plain_loop, case, num_steps, is_tuned=False),
        "tuned": partial(plain_loop, case, num_steps, is_tuned=True),
        "hpctrain": partial(train_job, case, num_steps, folder, settings_of_task(name, num_steps)),
    }
    if case.built_in:
        trainers["numpy"] = partial(train_job, case, num_steps, folder, settings_of_numpy(case, folder))

    flops, last_losses = flops_of(case), {}
    for turn, contender in in_turns(["product", *filter(trainers.__contains__, contenders)], int(repeats)):
        if contender == "product":
            seconds = flops / best_rate()
        else:
            of_steps, last_losses[contender] = trainers[contender]()
            seconds = median(of_steps[NUM_WARM_UP_STEPS:])
        sample = Sample({"model": name, "MFLOP": round(flops / 1e6)}, contender, turn, seconds)
        append_samples(folder / "samples.jsonl", [sample])

    last_losses.pop("numpy", None)  # it has its own weights and samples
    if case.has_dropout:
        last_losses.pop("hpctrain", None)
    if last_losses and not isclose(min(last_losses.values()), max(last_losses.values()), rel_tol=LOSS_TOLERANCE):
        sys.exit(f"the losses of {name} differ by more than {LOSS_TOLERANCE}: {last_losses}")


if __name__ == "__main__":
    main(*sys.argv[1:])
