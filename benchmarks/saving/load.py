"""One rank of one launch of `saving --load`: `load.py FOLDER CONTENDER LAYERS OUT`.

If FOLDER does not exist, the contender makes a step and saves there. Otherwise it resumes, and makes a second step
without a save. Rank 0 writes the `Outcome` to OUT.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from mpi4py import MPI
from torch.distributed import checkpoint
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from benchmarks.harness.contenders import gloo
from benchmarks.harness.free_pages import touch_free_pages
from benchmarks.saving.pause import built
from benchmarks.saving.rank import WIDTH
from benchmarks.saving.resumes import Outcome
from hpctrain import Run, distribute, init
from hpctrain.arrays.freed_memory import keep_freed_memory

SETTINGS = "checkpoint.automatic=false", "run.progress=none", "run.curves=false"
MOST_NEW_COPIES = 4  # of the weights' size, that a rank claims: two moments, gradients, and the buckets of DDP


class MeasuredError(Exception):
    """Ends a run without a save, so that each launch finds the same checkpoint."""


@dataclass(frozen=True)
class Start:
    """What a script has before it resumes: a new model, its optimizer, and the folder of the checkpoint."""

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    folder: Path
    is_resume: bool

    def inputs(self) -> torch.Tensor:
        """The second step has the opposite gradient, so its update depends on the moments that were loaded."""
        return torch.full((1, WIDTH), -1.0 if self.is_resume else 1.0)


def main() -> None:
    """All contenders have the same imports, connections and model when the clock starts."""
    folder, contender, layers, out = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])
    comm = MPI.COMM_WORLD
    init()
    with gloo():
        start = Start(*built(layers), folder, is_resume=comm.bcast(folder.exists()))
        keep_freed_memory()
        if start.is_resume:
            touch_free_pages(MOST_NEW_COPIES * sum(weight.nbytes for weight in start.model.parameters()))
        comm.Barrier()
        began = time.perf_counter()
        ended = CONTENDERS[contender](start)
        outcome = Outcome(max(comm.allgather(ended - began)), comm.allgather(weight_change(start)))
    if comm.rank == 0:
        out.write_text(json.dumps(asdict(outcome)))


def weight_change(start: Start) -> float:
    """How far the weights are from their first value, on average and in units of the learning rate."""
    changes = [(weight.detach() - 1 / WIDTH).mean() for weight in start.model.parameters()]
    return float(torch.stack(changes).mean() / start.optimizer.defaults["lr"])


def with_hpctrain(start: Start, **options: Any) -> float:
    model, optimizer = start.model, start.optimizer
    limit = f"training.max_steps={3 if start.is_resume else 1}"
    with suppress(MeasuredError), Run("load", *SETTINGS, limit, dir=start.folder) as run:
        distribute(model, optimizer, **options)
        loader = run.loader(torch.ones(4 * run.world.size, 1), batch_size=run.world.size)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for _ in loader:
                if run.num_steps == 2:
                    ended = time.perf_counter()
                    raise MeasuredError
                optimizer.zero_grad()
                run.mean(model(start.inputs())).backward()
                optimizer.step()
                run.step()
    return ended if start.is_resume else time.perf_counter()


def with_dcp_manual(start: Start) -> float:
    """As torch's manual has it: DDP, and `get_state_dict` and `set_state_dict` around the load."""
    model = torch.nn.parallel.DistributedDataParallel(start.model, gradient_as_bucket_view=True)
    optimizer = start.optimizer

    def state() -> dict[str, Any]:
        of_model, of_optimizer = get_state_dict(model, optimizer)
        return {"model": of_model, "optimizer": of_optimizer}

    if start.is_resume:
        loaded = state()
        checkpoint.load(loaded, checkpoint_id=start.folder)
        set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
    model(start.inputs()).mean().backward()
    optimizer.step()
    ended = time.perf_counter()
    if not start.is_resume:
        checkpoint.save(state(), checkpoint_id=start.folder)
    return ended


def with_dcp_tuned(start: Start) -> float:
    """Without DDP, and without the extra step by which `get_state_dict` creates the optimizer's state."""
    model, optimizer, comm = start.model, start.optimizer, MPI.COMM_WORLD

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}

    if start.is_resume:
        for weight in model.parameters():
            moments = {name: torch.empty_like(weight) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.state[weight] = {"step": torch.zeros(()), **moments}
        checkpoint.load(state(), checkpoint_id=start.folder)
    (model(start.inputs()).mean() / comm.size).backward()
    for weight in model.parameters():
        assert weight.grad is not None
        comm.Allreduce(MPI.IN_PLACE, weight.grad.numpy())  # through shared memory, which Gloo lacks
    optimizer.step()
    ended = time.perf_counter()
    if not start.is_resume:
        checkpoint.save(state(), checkpoint_id=start.folder)
    return ended


def only_hash(start: Start) -> float:
    """Hash this rank's share of as many bytes as the checkpoint has: a weight and two moments for each layer."""
    digest, of_array = hashlib.sha256(), b"x" * (4 * WIDTH**2 // MPI.COMM_WORLD.size)
    for _ in start.model.parameters():
        for _ in range(3):
            digest.update(of_array)
    return time.perf_counter()


# Each returns the time of `perf_counter` at the end of its step.
CONTENDERS: dict[str, Callable[[Start], float]] = {
    "replicas": partial(with_hpctrain, gradient_sync="replicated"),
    "node_shared": with_hpctrain,
    "dcp_manual": with_dcp_manual,
    "dcp_tuned": with_dcp_tuned,
    "sha256": only_hash,
}


if __name__ == "__main__":
    main()
