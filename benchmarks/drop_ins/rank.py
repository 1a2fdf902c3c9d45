"""One rank of `drop_ins`, which starts it through mpirun."""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from mpi4py import MPI
from torch import distributed, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import hpctrain.compat.horovod as hvd
import hpctrain.compat.torch_distributed  # noqa: F401 - registers the backend
from benchmarks.harness.contenders import Training, alone, gloo, mpi_param
from benchmarks.harness.local_shards import on_local_shards
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import mlp
from benchmarks.harness.same_loss import check_losses, mean_loss
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.arrays.freed_memory import keep_freed_memory

APART = ("alone", "ddp_silent")  # each rank learns by itself


def main() -> None:
    """Measure, append the samples to the file on rank 0, and check that all who communicate learned the same."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--contenders", required=True, help="comma-separated")
    parser.add_argument("--batch", type=int, required=True, help="samples of a rank in a step")
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True, help="in a sample, after one that is not counted")
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    hvd.init()
    torch.set_num_threads(1)
    keep_freed_memory()
    comm = MPI.COMM_WORLD
    with gloo(asked.address):
        groups = {name: distributed.new_group(backend=name) for name in ("gloo", "hpctrain")}
        trainings = {name: training(name, groups, asked.batch) for name in asked.contenders.split(",")}
        for _, contender in in_turns(trainings.values(), 2):  # DDP makes its buckets anew after the first
            contender.step()
        samples = []
        for repeat, name in in_turns(trainings, asked.repeats):
            seconds = slowest_rank_seconds(comm, trainings[name].step, asked.steps)
            samples.append(Sample({"model": "mlp", "ranks": comm.size, "batch": asked.batch}, name, repeat, seconds))
        check_losses({name: mean_loss(of) for name, of in trainings.items() if name not in APART})
    if comm.rank == 0:
        append_samples(asked.out, samples)


def training(name: str, groups: dict[str, distributed.ProcessGroup], batch: int) -> Training:
    """The contender of that name: a way to train, and a backend."""
    workload = mlp(MPI.COMM_WORLD.rank, batch)
    if name == "alone" or name == "mpi_param":
        return alone(workload) if name == "alone" else mpi_param(workload)
    if name == "horovod":
        optimizer = hvd.DistributedOptimizer(workload.optimizer(), workload.model.named_parameters())
        return Training(workload, workload.model, optimizer)
    way, _, backend = name.partition("_")
    if way == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(
            workload.model, process_group=groups.get(backend), gradient_as_bucket_view=True
        )
        if name == "ddp_silent":
            wrapped.register_comm_hook(None, lambda _, bucket: done(bucket.buffer()))  # torch mistakes annotations
        return Training(workload, wrapped, workload.optimizer())
    mesh = DeviceMesh.from_group(groups[backend], "cpu")
    for module in (*workload.model, workload.model):
        if any(True for _ in module.parameters()):
            fully_shard(module, mesh=mesh)
    return Training(workload, workload.model, on_local_shards(workload.model, workload.optimizer_of))


def done(tensor: torch.Tensor) -> torch.futures.Future[torch.Tensor]:
    """A future that is complete."""
    future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    future.set_result(tensor)
    return future


if __name__ == "__main__":
    main()
