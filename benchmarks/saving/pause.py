"""One rank of `saving --pause`, which starts it through mpirun: `pause.py FOLDER REPEATS`."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from torch.distributed import checkpoint

import hpctrain
from benchmarks.harness.contenders import gloo
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.saving.rank import KINDS, LAYERS, WIDTH

SETTINGS = "checkpoint.background=true", "checkpoint.automatic=false", "checkpoint.keep=1", "run.progress=none"
WARM_UP = 2  # turns: the first takes new memory, and the second is the first to remove a checkpoint


def main() -> None:
    """Measure, and append the samples to a file in FOLDER on rank 0."""
    folder, repeats, comm = Path(sys.argv[1]), int(sys.argv[2]), MPI.COMM_WORLD
    with hpctrain.Run("pause", *SETTINGS, "run.curves=false", dir=folder / "run") as run, gloo():
        model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()))
        run.track(model=model, optimizer=optimizer)
        model(torch.randn(2, WIDTH)).sum().backward()
        optimizer.step()
        names = [f"{kind}{layer}.{comm.rank}" for kind in KINDS for layer in range(LAYERS)]
        share = {name: torch.rand(WIDTH // comm.size, WIDTH) for name in names}
        pairs = [(np.empty_like(tensor.numpy()), tensor.numpy()) for tensor in share.values()]
        cached = checkpoint.FileSystemWriter(folder / "cached", cache_staged_state_dict=True)
        cached.state_dict_cache = {name: x.clone() for name, x in share.items()}  # its own is pinned, by CUDA
        contenders = {
            "copy": lambda: seconds(lambda: [np.copyto(*pair) for pair in pairs]),
            "background": lambda: background(run),
            "async_save": lambda: async_save(share, checkpoint.FileSystemWriter(folder / "torch")),
            "async_save_cached": lambda: async_save(share, cached),
        }
        turns = in_turns(contenders, WARM_UP + repeats)
        samples = [Sample({"ranks": comm.size}, name, turn - WARM_UP, contenders[name]()) for turn, name in turns]
    if comm.rank == 0:
        append_samples(folder / "samples.jsonl", [sample for sample in samples if sample.repeat >= 0])


def seconds(call: Callable[[], object]) -> float:
    """Of one call, on the slowest rank."""
    return slowest_rank_seconds(MPI.COMM_WORLD, call, calls=1, warm_up=0)


def background(run: hpctrain.Run) -> float:
    """The time in all calls of `run.step` that work on one checkpoint."""
    run.save()
    pause, step = seconds(run.step), run.num_steps
    while run.saver.saved_step != step:
        time.sleep(0.05)
        if MPI.COMM_WORLD.allreduce(run.saver.votes(is_wanted=False)):
            pause += seconds(run.step)
    return pause


def async_save(state: dict[str, Any], writer: checkpoint.FileSystemWriter) -> float:
    """The time until it returns."""
    futures: list[Any] = []
    pause = seconds(lambda: futures.append(checkpoint.async_save(state, storage_writer=writer)))
    futures[0].result()
    return pause


if __name__ == "__main__":
    main()
