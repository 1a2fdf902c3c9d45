"""One rank of `sharded_parameters`, which starts it through mpirun: measures one contender on one model."""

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
from benchmarks.harness.local_shards import on_local_shards
from benchmarks.harness.measure import slowest_rank_seconds
from benchmarks.harness.models import WORKLOADS, Gpt, Workload
from benchmarks.harness.same_loss import mean_loss
from benchmarks.harness.samples import Sample, append_samples
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter

WARM_UP, STEPS = 2, 3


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
    return Training(workload, model, on_local_shards(model, workload.optimizer_of))


CONTENDERS = {"fully_shard": torchs, "hpctrain": ours}


def main() -> None:
    """Measure, and append the samples and the last loss to files on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, choices=WORKLOADS)
    parser.add_argument("--contender", required=True, choices=CONTENDERS)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--losses", type=Path, required=True)
    asked = parser.parse_args()
    hpctrain.init()
    torch.set_num_threads(1)
    comm = MPI.COMM_WORLD
    distributed.init_process_group("hpctrain")
    training = CONTENDERS[asked.contender](WORKLOADS[asked.model](comm.rank))
    for _ in range(WARM_UP):
        training.step()
    comm.Barrier()
    start = time.process_time()
    wall = slowest_rank_seconds(comm, training.step, STEPS, warm_up=0)
    cpu = comm.allreduce(time.process_time() - start) / comm.size / STEPS
    loss = mean_loss(training)
    distributed.destroy_process_group()
    if comm.rank == 0:
        for clock, seconds in ("wall", wall), ("cpu", cpu):
            case = {"clock": clock, "model": asked.model, "ranks": comm.size}
            append_samples(asked.out, [Sample(case, asked.contender, 0, seconds)])
        with asked.losses.open("a", encoding="utf-8") as file:
            file.write(f"{loss!r}\n")


if __name__ == "__main__":
    main()
