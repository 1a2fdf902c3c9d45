"""One rank of the benchmark: `STEPS REPEATS FOLDER`."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import hpctrain
from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.collectives.group import Group
from hpctrain.train.__main__ import main as train

NUM_SAMPLES, BATCH_SIZE = 1438, 64


def job_seconds(world: Group, steps: int, run_dir: Path) -> float:
    """The median step of the default job."""
    if code := train([f"training.max_steps={steps}", "run.curves=false", f"run.dir={run_dir}"]):
        sys.exit(code)
    world.barrier()
    return float(json.loads((run_dir / "summary.json").read_text())["step_seconds"]["median"])


def plain_model() -> nn.Module:
    """The layers of the default job."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    for inputs, outputs in (1, 32), (32, 64):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    layers += [nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10)]
    model: nn.Module = nn.Sequential(*layers).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    return model


def loop_seconds(world: Group, steps: int, contender: str) -> float:
    """The median step of a plain loop."""
    model = plain_model()
    if contender.startswith("ddp"):
        is_static = contender != "ddp"
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, static_graph=is_static)
    optimizer: torch.optim.Optimizer
    if contender == "ddp_zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.005, fused=True)
    else:
        optimizer = torch.optim.Adam(model.parameters(), 0.005, fused=True)
    inputs, labels = torch.rand(NUM_SAMPLES, 1, 8, 8), torch.randint(10, (NUM_SAMPLES,))
    meet = world.nodes.barrier if contender == "barriers" else lambda: None
    seconds = []
    world.barrier()
    for _ in range(steps):
        start = time.perf_counter()
        ids = torch.randint(NUM_SAMPLES, (BATCH_SIZE // world.size,))
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs[ids]), labels[ids])
        loss.backward()  # type: ignore[no-untyped-call]
        meet()  # gradients
        loss.item()
        meet()  # metrics and votes
        meet()  # changes of weights
        optimizer.step()
        meet()  # new weights
        seconds.append(time.perf_counter() - start)
    # Without meetings a rank keeps its core for several steps, so most of them include no wait for it.
    return sum(seconds) / steps if contender == "alone" else median(seconds)


def main(steps: str, repeats: str, folder: str) -> None:
    """Rank 0 writes the samples."""
    world = hpctrain.init()
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=world.rank, world_size=world.size)
    for repeat, contender in in_turns(["hpctrain", "ddp", "ddp_tuned", "ddp_zero", "barriers", "alone"], int(repeats)):
        if contender == "hpctrain":
            seconds = job_seconds(world, int(steps), Path(folder, f"run-{repeat}"))
        else:
            seconds = loop_seconds(world, int(steps), contender)
        slowest = max(world.comm.gather_objects(seconds))
        if world.rank == 0:
            append_samples(Path(folder, "samples.jsonl"), [Sample({"ranks": world.size}, contender, repeat, slowest)])
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
