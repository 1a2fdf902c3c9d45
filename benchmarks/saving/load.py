"""One rank of `saving --load`, which starts it through mpirun: `load.py FOLDER REPEATS LAYERS`."""

from __future__ import annotations

import gc
import hashlib
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from mpi4py import MPI
from torch.distributed import checkpoint

import hpctrain
from benchmarks.harness.contenders import gloo
from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.saving.pause import built, seconds
from benchmarks.saving.rank import WIDTH

SETTINGS = "checkpoint.automatic=false", "run.progress=none", "run.curves=false"
WAYS: dict[str, dict[str, Any]] = {"replicas": {"gradient_sync": "replicated"}, "node_shared": {}}


class MeasuredError(Exception):
    """Ends a run without a save, so that each turn finds the same checkpoint in the page cache."""


def main() -> None:
    """Measure, and append the samples to a file in FOLDER on rank 0."""
    folder, repeats, layers, comm = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), MPI.COMM_WORLD
    hpctrain.init()
    with gloo():
        contenders = {name: partial(resume, folder / name, layers, **options) for name, options in WAYS.items()}
        contenders["dcp"] = partial(resume_with_dcp, folder / "dcp", layers)
        for write_checkpoint in contenders.values():
            write_checkpoint()
        comm.Barrier()
        for file in sorted(folder.rglob("*.safetensors"))[comm.rank :: comm.size]:
            file.read_bytes()  # hpctrain drops what it writes from the page cache
        contenders["sha256"] = partial(seconds, partial(hash_share, layers))
        turns = in_turns(contenders, repeats)
        samples = [Sample({"ranks": comm.size}, name, turn, contenders[name]()) for turn, name in turns]
    if comm.rank == 0:
        append_samples(folder / "samples.jsonl", samples)


def resume(folder: Path, layers: int, **options: Any) -> float:
    """The seconds from the opening of a run to the end of its first step. A new run makes a step and saves."""
    comm = MPI.COMM_WORLD
    gc.collect()  # the model of the previous turn
    model, optimizer = built(layers)
    limit = f"training.max_steps={3 if comm.bcast(folder.exists()) else 1}"
    comm.Barrier()
    began = ended = time.perf_counter()
    with suppress(MeasuredError), hpctrain.Run("load", *SETTINGS, limit, dir=folder) as run:
        hpctrain.distribute(model, optimizer, **options)
        loader = run.loader(torch.ones(4 * comm.size, WIDTH), batch_size=comm.size)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for inputs in loader:
                if run.num_steps == 2:
                    ended = time.perf_counter()
                    raise MeasuredError
                optimizer.zero_grad()
                run.mean(model(inputs)).backward()
                optimizer.step()
                run.step()
    hpctrain.close(model)
    return float(max(comm.allgather(ended - began)))


def resume_with_dcp(folder: Path, layers: int) -> float:
    """The same in plain torch, which loads in place, and makes no extra step to create the optimizer's state."""
    comm = MPI.COMM_WORLD
    gc.collect()
    model, optimizer = built(layers)
    has_saved = comm.bcast(folder.exists())

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}

    def load_and_step() -> None:
        if has_saved:
            for weight in model.parameters():
                moments = {name: torch.empty_like(weight) for name in ("exp_avg", "exp_avg_sq")}
                optimizer.state[weight] = {"step": torch.zeros(()), **moments}
            checkpoint.load(state(), checkpoint_id=folder)
        (model(torch.ones(1, WIDTH)).mean() / comm.size).backward()
        for weight in model.parameters():
            assert weight.grad is not None
            comm.Allreduce(MPI.IN_PLACE, weight.grad.numpy())  # through shared memory, which Gloo lacks
        optimizer.step()

    elapsed = seconds(load_and_step)
    assert all(of_weight["step"] == 1 + has_saved for of_weight in optimizer.state.values())
    if not has_saved:
        checkpoint.save(state(), checkpoint_id=folder)
    return elapsed


def hash_share(layers: int) -> None:
    """Hash this rank's share of as many bytes as the checkpoint has."""
    digest, of_array = hashlib.sha256(), b"x" * (4 * WIDTH**2 // MPI.COMM_WORLD.size)
    for _ in range(3 * layers):
        digest.update(of_array)


if __name__ == "__main__":
    main()
