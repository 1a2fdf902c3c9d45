"""What a training step asks of a GPU: launches, bytes and waits. These are counts, not times.

    PYTHONPATH=tests/without_gpu/cupy_on_host/autoload python -m benchmarks.cupy_counts [--kernels]

It needs no GPU: the real CuPy runs on the host, after `make .venv/cupy-wheel/.ready`. CuPy's row is the second step of
a whole job on one rank, with its copies, metrics and checks. torch's row is a bare loop of the same model with a fused
optimizer, and counts operators on the CPU, of which a GPU may split some into several kernels.

An array counts once for each launch that uses it, so the bytes leave out caches and the second pass of an update.
"""

from __future__ import annotations

import argparse
import importlib
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.harness.machine import ROOT
from hpctrain.arrays import fused
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.launch.world import joined_world
from hpctrain.models.build import build_torch
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.run import run_of
from hpctrain.train.trainer import Trainer

JOBS = {"stdlib_gpt": ((128,), 256), "digits_cnn": ((1, 8, 8), 10)}  # the shape of a sample, and the classes
SETTINGS = "model.engine=cupy training.max_steps=3 schedule.warmup_steps=0 data.test_fraction=0 run.curves=false"


def of_cupy(job: Job, *, is_fused: bool) -> Any:
    """Return the counts of the second step: the first and the last one report more."""
    counted, steps, run_step = importlib.import_module("cupy_on_host.counts").counted, [], Trainer._run_step

    def counting(*arguments: Any) -> Any:
        with counted() as counts:
            steps.append(counts)
            return run_step(*arguments)

    trainer = build_trainer(job, run_of(job, joined_world()))
    with patch.object(Trainer, "_run_step", counting), patch.object(fused, "USES_KERNELS", is_fused):
        trainer.fit()
    return steps[1]


class Operators(TorchDispatchMode):
    """Counts those that move numbers, and the bytes of their tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.launches: Counter[str] = Counter()
        self.num_bytes = 0

    def __torch_dispatch__(self, operator: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        result = operator(*arguments, **(options or {}))
        name = str(operator)
        if operator.namespace == "aten" and not (operator.is_view or "_unsafe_view" in name or "empty" in name):
            self.launches[name] += 1
            tensors = {id(leaf): leaf for leaf in tree_leaves((arguments, result)) if torch.is_tensor(leaf)}
            self.num_bytes += sum(tensor.nbytes for tensor in tensors.values())
        return result


def of_torch(job: Job, sample: tuple[int, ...], classes: int) -> Operators:
    """Return the counts of the second step."""
    model = build_torch(
        job.model.model_copy(update={"dropout": 0.0}), input_shape=sample, num_outputs=classes, seed=0, dtype="float32"
    )
    for module in model.modules():
        if isinstance(module, torch.nn.GELU):  # on the CPU ours is several operators, and on a GPU torch's one
            module.__class__ = torch.nn.GELU
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    is_text = len(sample) == 1
    inputs = torch.zeros(job.training.batch_size, *sample, dtype=torch.long if is_text else torch.float32)
    targets = torch.zeros(inputs.numel() if is_text else len(inputs), dtype=torch.long)
    for _ in range(2):
        with Operators() as counts:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs).flatten(0, -2), targets).backward()
            if job.training.clip_norm:
                gradients = [parameter.grad for parameter in model.parameters()]
                norm = torch.nn.utils.get_total_norm(gradients, foreach=True)
                torch.nn.utils.clip_grads_with_norm_(model.parameters(), job.training.clip_norm, norm, foreach=True)
            optimizer.step()
    return counts


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kernels", action="store_true", help="also list the launches by name")
    lists_kernels = parser.parse_args().kernels
    print("| job | engine | launches | MB | waits |\n| --- | --- | --- | --- | --- |")
    for name, sizes in JOBS.items():
        for engine in ("CuPy with NumPy's formulas", "CuPy", "torch, a bare loop without dropout"):
            with tempfile.TemporaryDirectory() as folder:
                job = load_job(Path(ROOT, "jobs", f"{name}.toml"), [*SETTINGS.split(), f"run.dir={folder}"])
                counts = of_torch(job, *sizes) if "torch" in engine else of_cupy(job, is_fused=engine == "CuPy")
            numbers = f"{counts.launches.total():,} | {counts.num_bytes / 1e6:,.0f} | {getattr(counts, 'waits', '')}"
            print(f"| `{name}` | {engine} | {numbers} |", flush=True)
            if lists_kernels:
                print(dict(counts.launches.most_common()), f"scattered bytes: {getattr(counts, 'scattered_bytes', '')}")


if __name__ == "__main__":
    main()
