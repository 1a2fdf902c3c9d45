"""One rank of `pipeline`, which starts it through mpirun: measures contenders on a model in stages."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import torch
from mpi4py import MPI
from torch.distributed import pipelining
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.harness.contenders import ddp_tuned, gloo
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import CHAINS, Workload, sgd
from benchmarks.harness.same_loss import check_losses
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.assembly.torch_weight_gradients import WeightGradients

MICRO_BATCHES = 8
WARM_UP = 2  # turns: DDP makes its buckets anew after the first
Step = Callable[[], float]
"""Train on the batch of all ranks; returns its mean loss, on rank 0 at least."""


def loss_sum(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Over samples, each of which counts the mean of its positions."""
    positions = targets[0].numel()
    return cross_entropy(outputs.flatten(0, -2), targets.flatten(), reduction="sum") / positions


def mean_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Over samples and positions."""
    return cross_entropy(outputs.flatten(0, -2), targets.flatten())


def use_layers_of_stages(model: torch.nn.Module, *, add_in_place: bool = False) -> None:
    """Let a peer's layers compute as those of hpctrain's stages do, which use OpenBLAS where that is faster."""
    gradients = WeightGradients(model, in_halves=False)
    gradients.add_in_place = add_in_place


def serial(workload: Workload, cut: list[int]) -> Step:
    """Rank 0 has the model and the whole batch; the others wait."""
    use_layers_of_stages(workload.model)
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
    use_layers_of_stages(workload.model)
    training = ddp_tuned(workload)
    model, optimizer = training.model, training.optimizer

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
    use_layers_of_stages(own, add_in_place=True)
    stage = pipelining.PipelineStage(own, comm.rank, comm.size, torch.device("cpu"))

    def share_of_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return mean_loss(outputs, targets) / MICRO_BATCHES  # cheaper than dividing all gradients

    schedule = pipelining.Schedule1F1B(stage, MICRO_BATCHES, loss_fn=share_of_loss, scale_grads=False)
    optimizer = sgd(own.parameters())

    def step() -> float:
        optimizer.zero_grad()
        losses: list[torch.Tensor] = []
        if comm.rank == 0:
            schedule.step(workload.inputs)
        elif comm.rank == comm.size - 1:
            schedule.step(target=workload.targets, losses=losses, return_outputs=False)
        else:
            schedule.step()
        optimizer.step()
        loss: float = comm.bcast(float(torch.stack(losses).detach().sum()) if losses else None, comm.size - 1)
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
    """Measure, append the samples to the file on rank 0, and check that all learned the same."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=CHAINS)
    parser.add_argument("--contenders", required=True, help="comma-separated")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--control-groups", help="the name of each without its -RANK; default: none")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    keep_freed_memory()
    comm = MPI.COMM_WORLD
    if asked.control_groups:
        Path(f"{asked.control_groups}-{comm.rank}", "cgroup.procs").write_text("0")  # this process
    make, cuts = CHAINS[asked.model]
    with gloo(asked.address):
        steps = {name: CONTENDERS[name](make(), cuts[comm.size]) for name in asked.contenders.split(",")}
        for _, step in in_turns(steps.values(), WARM_UP):
            step()
        case = {"model": asked.model, "ranks": comm.size}
        samples = [
            Sample(case, name, repeat, slowest_rank_seconds(comm, steps[name], calls=1, warm_up=0))
            for repeat, name in in_turns(steps, asked.repeats)
        ]
        check_losses({name: comm.bcast(step()) for name, step in steps.items()})
        if comm.rank == 0:
            append_samples(asked.out, samples)


if __name__ == "__main__":
    main()
