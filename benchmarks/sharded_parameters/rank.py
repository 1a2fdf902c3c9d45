"""One rank of `sharded_parameters`, which starts it through mpirun: measures both contenders on one model."""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import torch
from mpi4py import MPI
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import hpctrain
import hpctrain.compat.torch_distributed
from benchmarks.harness.contenders import Training
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import WORKLOADS, Gpt, Workload
from benchmarks.harness.same_loss import check_losses, mean_loss
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter

STEPS = 2  # in a sample


class SeparateNodes(MeteredCommunicator):
    """Each rank counts as a node of its own."""

    def split_by_node(self) -> MeteredCommunicator:
        """This rank."""
        return self.split(self.rank)


def ours(workload: Workload) -> Training:
    """With the default size of buckets."""
    group = hpctrain.Group(SeparateNodes(hpctrain.init().comm, TrafficCounter()))
    model, optimizer = workload.model, workload.optimizer()
    hpctrain.distribute(model, optimizer, group=group, shard="parameters", read_gradients=False)
    return Training(workload, model, optimizer)


def torchs(workload: Workload) -> Training:
    """As torch's tutorial applies it: to each block, then to the rest."""
    model, mesh = workload.model, init_device_mesh("cpu", (MPI.COMM_WORLD.size,))
    blocks: nn.Module = model.blocks if isinstance(model, Gpt) else model
    for module in (*blocks.children(), model):
        if any(True for _ in module.parameters()):
            fully_shard(module, mesh=mesh)
    return Training(workload, model, workload.optimizer())


def main() -> None:
    """Measure, and append the samples to a file on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=WORKLOADS)
    parser.add_argument("--repeats", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    keep_freed_memory()
    comm, workload = MPI.COMM_WORLD, WORKLOADS[asked.model]
    distributed.init_process_group("hpctrain")
    trainings = {"fully_shard": torchs(workload(comm.rank)), "hpctrain": ours(workload(comm.rank))}
    samples = []
    for repeat, name in in_turns(trainings, asked.repeats):
        trainings[name].step()
        comm.Barrier()
        start = time.process_time()
        wall = slowest_rank_seconds(comm, trainings[name].step, STEPS, warm_up=0)
        cpu = comm.allreduce(time.process_time() - start) / comm.size / STEPS
        for clock, seconds in (("wall", wall), ("cpu", cpu)):
            samples.append(Sample({"clock": clock, "model": asked.model, "ranks": comm.size}, name, repeat, seconds))
    check_losses({name: mean_loss(training) for name, training in trainings.items()})
    distributed.destroy_process_group()
    if comm.rank == 0:
        append_samples(asked.out, samples)


if __name__ == "__main__":
    main()
