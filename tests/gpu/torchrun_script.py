"""A script for torchrun and NCCL that does not import the package. It saves every 5 steps, and is killed once."""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist

NUM_STEPS = 12


def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)).double()


def new_optimizer(model):
    return torch.optim.Adam(model.parameters(), lr=0.01)


def global_batch(step):
    return torch.randn(8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(step))


def train_step(model, optimizer, inputs):
    optimizer.zero_grad()
    (model(inputs) - 1).square().mean().backward()
    optimizer.step()


def main():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    rank, size = dist.get_rank(), dist.get_world_size()
    model = new_model().to(device)
    optimizer = new_optimizer(model)
    first_step = 0
    if Path("last.pt").exists():
        first_step, weights, moments = torch.load("last.pt", map_location="cpu")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, device_ids=[device.index])
    for step in range(first_step, NUM_STEPS):
        if step == 7 and first_step == 0 and rank == size - 1:
            torch.cuda.synchronize()  # the sums of step 6 have ended, so rank 0 has saved
            os.kill(os.getpid(), signal.SIGKILL)
        train_step(wrapped, optimizer, global_batch(step).chunk(size)[rank].to(device))
        if rank == 0 and step + 1 in (5, 10, NUM_STEPS):
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), "new.pt")
            os.replace("new.pt", "last.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
