"""One rank of `gpu_step_time`, which starts it through mpirun: measures all contenders in one precision."""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from mpi4py import MPI
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.functional import cross_entropy

import hpctrain
import hpctrain.compat.torch_distributed  # for its rendezvous
from benchmarks.gpu_step_time.__main__ import PEERS, PRECISIONS, SIZES
from benchmarks.harness.measure import in_turns, slowest_rank_seconds
from benchmarks.harness.models import Gpt
from benchmarks.harness.same_loss import LOSS_TOLERANCE, check_losses
from benchmarks.harness.samples import Sample, append_samples

WARM_UP_STEPS = 4  # DDP rebuilds its buckets in these
BFLOAT16_TOLERANCE = 2e-4  # peers round at the same places, but another order of a sum changes some roundings


@dataclass(frozen=True)
class GpuTraining:
    """A contender's model and optimizer."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    autocast: bool = False

    def train(self, tokens: Tensor, num_steps: int) -> float:
        """Make steps, and wait for the GPU; returns the last loss."""
        for _ in range(num_steps):
            with torch.autocast("cuda", torch.bfloat16, enabled=self.autocast):
                outputs = self.model(tokens[:, :-1])
            loss = cross_entropy(outputs.float().flatten(0, 1), tokens[:, 1:].flatten())
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        torch.cuda.synchronize()
        return loss.item()


def adam(model: nn.Module) -> torch.optim.Optimizer:
    """With the small steps of `models.adam`."""
    return torch.optim.Adam(model.parameters(), lr=1e-5, fused=True)


def alone(model: Gpt, is_mixed: bool) -> GpuTraining:
    """No communication."""
    return GpuTraining(model, adam(model), is_mixed)


def ddp(bucket_mib: int, model: Gpt, is_mixed: bool) -> GpuTraining:
    """Without its copies of gradients, and its search for unused parameters."""
    options = {"bucket_cap_mb": bucket_mib, "gradient_as_bucket_view": True, "static_graph": True}
    return GpuTraining(nn.parallel.DistributedDataParallel(model, **options), adam(model), is_mixed)


def fsdp2(model: Gpt, is_mixed: bool, *, reshards: bool) -> GpuTraining:
    """Each block but the last, which backward needs at once, may free its weights after forward."""
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32) if is_mixed else MixedPrecisionPolicy()
    shard = partial(fully_shard, mesh=init_device_mesh("cuda", (MPI.COMM_WORLD.size,)), mp_policy=policy)
    for block in model.blocks:
        shard(block, reshard_after_forward=reshards and block is not model.blocks[-1])
    shard(model, reshard_after_forward=False)
    return GpuTraining(model, adam(model))


def replicas(model: Gpt, is_mixed: bool) -> GpuTraining:
    """With the defaults."""
    return GpuTraining(*hpctrain.distribute(model, adam(model)), is_mixed)


def shards(shard: str, model: Gpt, is_mixed: bool) -> GpuTraining:
    """With the defaults."""
    precision = {"precision": "bf16_mixed"} if is_mixed else {}
    return GpuTraining(*hpctrain.distribute(model, adam(model), shard=shard, **precision))


CONTENDERS = {
    "alone": alone,
    "ddp_25": partial(ddp, 25),
    "ddp_100": partial(ddp, 100),
    "replicas": replicas,
    "fsdp2_kept": partial(fsdp2, reshards=False),
    "shard_gradients": partial(shards, "gradients"),
    "fsdp2": partial(fsdp2, reshards=True),
    "shard_parameters": partial(shards, "parameters"),
}


def main() -> None:
    """Check the losses, measure, and append the samples to a file on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in (*SIZES, "repeats"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--precision", required=True, choices=PRECISIONS)
    parser.add_argument("--out", type=Path, required=True)
    asked = parser.parse_args()
    comm, device, is_mixed = MPI.COMM_WORLD, hpctrain.init(device_path="nccl").device, asked.precision == "bfloat16"
    distributed.init_process_group("nccl")
    torch.manual_seed(comm.rank)
    tokens = torch.randint(asked.vocabulary, (asked.batch, asked.context + 1)).to(device)
    trainings, losses = {}, {}
    for name, contender in CONTENDERS.items():
        torch.manual_seed(0)
        model = Gpt(asked.vocabulary, asked.context, asked.width, asked.width // 64, asked.depth).to(device)
        trainings[name] = contender(model, is_mixed)
        losses[name] = comm.allreduce(trainings[name].train(tokens, WARM_UP_STEPS)) / comm.size
    if comm.rank == 0:
        print("losses:", ", ".join(f"{name} {loss:.7g}" for name, loss in losses.items()), flush=True)
    for ours, peers in PEERS.items():
        check_losses(
            {name: losses[name] for name in (ours, *peers)}, BFLOAT16_TOLERANCE if is_mixed else LOSS_TOLERANCE
        )
    case, samples = {"precision": asked.precision, "ranks": comm.size}, []
    for repeat, name in in_turns(trainings, asked.repeats):
        trainings[name].train(tokens, 1)
        seconds = slowest_rank_seconds(comm, partial(trainings[name].train, tokens, asked.steps), 1, warm_up=0)
        samples.append(Sample(case, name, repeat, seconds / asked.steps))
    distributed.destroy_process_group()
    if comm.rank == 0:
        append_samples(asked.out, samples)


if __name__ == "__main__":
    main()
