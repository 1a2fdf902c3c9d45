"""One rank of `pipeline`, which starts it through mpirun: measures a contender on a model in stages."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import torch
from mpi4py import MPI
from torch import nn
from torch.distributed import pipelining
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.harness.contenders import gloo
from benchmarks.harness.measure import slowest_rank_seconds
from benchmarks.harness.models import CHAINS, Workload, sgd
from benchmarks.harness.samples import Sample, append_samples

MICRO_BATCHES = 8
Step = Callable[[], float]
"""Train on the batch of all ranks; returns its mean loss, on rank 0 at least."""


def loss_sum(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Over samples, each of which counts the mean of its positions."""
    positions = targets[0].numel()
    return cross_entropy(outputs.flatten(0, -2), targets.flatten(), reduction="sum") / positions


def mean_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Over samples and positions."""
    return cross_entropy(outputs.flatten(0, -2), targets.flatten())


def serial(workload: Workload, cut: list[int]) -> Step:
    """Rank 0 has the model and the whole batch; the others wait."""
    optimizer = workload.optimizer()

    def step() -> float:
        if MPI.COMM_WORLD.rank:
            return 0.0
        optimizer.zero_grad()
        loss = mean_loss(workload.model(workload.inputs), workload.targets)
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


def ddp(workload: Workload, cut: list[int]) -> Step:
    """Every rank has the model, and its part of the batch."""
    comm = MPI.COMM_WORLD
    inputs, targets = (its[comm.rank :: comm.size] for its in (workload.inputs, workload.targets))
    model, optimizer = nn.parallel.DistributedDataParallel(workload.model), workload.optimizer()

    def step() -> float:
        optimizer.zero_grad()
        loss = mean_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        total: float = comm.allreduce(loss.item())
        return total / comm.size

    return step


def torch_1f1b(workload: Workload, cut: list[int]) -> Step:
    """torch.distributed.pipelining, over Gloo."""
    comm = MPI.COMM_WORLD
    edges = [0, *cut, len(workload.model)]  # type: ignore[arg-type]
    own = workload.model[edges[comm.rank] : edges[comm.rank + 1]]  # type: ignore[index]
    stage = pipelining.PipelineStage(own, comm.rank, comm.size, torch.device("cpu"))
    schedule = pipelining.Schedule1F1B(stage, MICRO_BATCHES, loss_fn=mean_loss)
    optimizer = sgd(own.parameters())

    def step() -> float:
        optimizer.zero_grad()
        losses: list[torch.Tensor] = []
        if comm.rank == 0:
            schedule.step(workload.inputs)
        elif comm.rank == comm.size - 1:
            schedule.step(target=workload.targets, losses=losses)
        else:
            schedule.step()
        optimizer.step()
        loss: float = comm.bcast(float(torch.stack(losses).detach().mean()) if losses else None, comm.size - 1)
        return loss

    return step


def ours(workload: Workload, cut: list[int], **schedule: object) -> Step:
    """hpctrain with this schedule."""
    model, optimizer = hpctrain.distribute(
        workload.model, workload.optimizer(), pipeline=0, data=1, cut=cut, micro_batches=MICRO_BATCHES, **schedule
    )

    def step() -> float:
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_sum, workload.inputs, workload.targets)
        optimizer.step()
        return loss

    return step


CONTENDERS: Mapping[str, Callable[[Workload, list[int]], Step]] = {
    "serial": serial,
    "ddp": ddp,
    "torch_1f1b": torch_1f1b,
    "hpctrain_1f1b": partial(ours, schedule="1f1b"),
    "hpctrain_ahead": partial(ours, schedule="interleaved_1f1b", chunks=1),
    "hpctrain_zero_bubble": partial(ours, schedule="zero_bubble"),
}


def main() -> None:
    """Measure, and append the samples and the last loss to files on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=CHAINS)
    parser.add_argument("--contender", required=True, choices=CONTENDERS)
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--first", type=int, default=0, help="number of the first repeat")
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--control-groups", help="the name of each without its -RANK; default: none")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--losses", type=Path, required=True, help="to which the last loss is added")
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    comm = MPI.COMM_WORLD
    if asked.control_groups:
        Path(f"{asked.control_groups}-{comm.rank}", "cgroup.procs").write_text("0")  # this process
    make, cuts = CHAINS[asked.model]
    with gloo(asked.address):
        step = CONTENDERS[asked.contender](make(), cuts[comm.size])
        step()
        case = {"model": asked.model, "ranks": comm.size}
        samples = [
            Sample(case, asked.contender, asked.first + repeat, slowest_rank_seconds(comm, step, calls=1, warm_up=1))
            for repeat in range(asked.repeats)
        ]
        loss = comm.bcast(step())
        if comm.rank == 0:
            append_samples(asked.out, samples)
            with asked.losses.open("a", encoding="utf-8") as file:
                file.write(f"{loss!r}\n")


if __name__ == "__main__":
    main()
