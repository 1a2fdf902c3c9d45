"""One rank of `saving --pause`, which starts it through mpirun: `pause.py FOLDER REPEATS LAYERS`."""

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
from benchmarks.harness.measure import slowest_rank_seconds
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.saving.rank import KINDS, WIDTH
from hpctrain.checkpoint.snapshot import file_threads

SETTINGS = (
    "checkpoint.background=true",
    "checkpoint.automatic=false",
    "checkpoint.keep=1",
    "run.progress=none",
    "run.curves=false",
)
WARM_UP = 1  # turn, which takes new memory


def main() -> None:
    """Measure, and append the samples to a file in FOLDER on rank 0. Each epoch is a turn."""
    folder, repeats, layers, comm = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), MPI.COMM_WORLD
    samples = []
    with hpctrain.Run("pause", *SETTINGS, dir=folder / "run") as run, gloo():
        model, optimizer = hpctrain.distribute(*built(layers))
        loader = run.loader(torch.ones(4 * comm.size, WIDTH), batch_size=comm.size)
        run.track(model=model, optimizer=optimizer)
        others = peers(folder, layers)
        for epoch in run.epochs(WARM_UP + repeats):
            # The first step copies, the second begins to publish, and the third learns that this is done.
            run.save()
            saved_step, pause, began = run.num_steps + 1, 0.0, time.perf_counter()
            for inputs in loader:
                pause += max(comm.allgather(time.perf_counter() - began))
                if run.saver.saved_step < saved_step <= run.num_steps:
                    wait_for_threads(run)
                optimizer.zero_grad()
                run.mean(model(inputs)).backward()
                optimizer.step()
                comm.Barrier()
                began = time.perf_counter()
                run.step()
            assert run.saver.saved_step == saved_step
            turn = {"background": pause} | {name: measure() for name, measure in others.items()}
            samples += [Sample({"ranks": comm.size}, name, epoch - WARM_UP, value) for name, value in turn.items()]
    if comm.rank == 0:
        append_samples(folder / "samples.jsonl", [sample for sample in samples if sample.repeat >= 0])


def built(layers: int) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """A new model, whose values neither vanish nor grow with its depth, and its optimizer."""
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False, device="meta") for _ in range(layers)))
    for weight in model.to_empty(device="cpu").parameters():
        torch.nn.init.constant_(weight, 1 / WIDTH)
    return model, torch.optim.Adam(model.parameters(), lr=1e-8, fused=True)


def peers(folder: Path, layers: int) -> dict[str, Callable[[], float]]:
    """The other contenders. As in hpctrain, each rank copies only its share, into memory that it has used before."""
    comm = MPI.COMM_WORLD
    names = [f"{kind}{layer}.{comm.rank}" for kind in KINDS for layer in range(layers)]
    share = {name: torch.ones(WIDTH // comm.size, WIDTH) for name in names}
    copies = {name: tensor.clone() for name, tensor in share.items()}
    cached = checkpoint.FileSystemWriter(folder / "cached", cache_staged_state_dict=True, thread_count=file_threads())
    cached.state_dict_cache = copies  # its own is pinned, by CUDA
    return {
        "copy": lambda: seconds(lambda: [np.copyto(copies[name].numpy(), share[name].numpy()) for name in names]),
        "async_save": lambda: async_save(share, checkpoint.FileSystemWriter(folder / "torch")),
        "async_save_cached": lambda: async_save(share, cached),
    }


def seconds(call: Callable[[], object]) -> float:
    """Of one call, on the slowest rank."""
    return slowest_rank_seconds(MPI.COMM_WORLD, call, calls=1, warm_up=0)


def wait_for_threads(run: hpctrain.Run) -> None:
    """Return when no rank writes or publishes."""
    save = run.saver._in_flight
    assert save, "there is no memory for a save in the background"
    while MPI.COMM_WORLD.allreduce(save.progress[0]):
        time.sleep(0.05)


def async_save(state: dict[str, Any], writer: checkpoint.FileSystemWriter) -> float:
    """The time until it returns."""
    futures: list[Any] = []
    pause = seconds(lambda: futures.append(checkpoint.async_save(state, storage_writer=writer)))
    futures[0].result()
    return pause


if __name__ == "__main__":
    main()
