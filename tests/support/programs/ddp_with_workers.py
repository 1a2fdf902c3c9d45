"""A script for torchrun with DDP, which saves after each epoch. Its loader's workers start as the Python in use does.

With --pause it writes `paused-N` in the middle of the epochs 1 and 2, and waits there for the file `go-N`.
"""

import argparse
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler


def main(given):
    torch.distributed.init_process_group("gloo")
    is_first = torch.distributed.get_rank() == 0
    torch.manual_seed(0)
    samples = torch.randn(32, 3)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    first_epoch = 0
    if given.resume:
        saved = torch.load(given.resume)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first_epoch = saved["epoch"] + 1
    sampler = DistributedSampler(samples)
    loader = DataLoader(samples, 2, sampler=sampler, num_workers=1)
    for epoch in range(first_epoch, 4):
        sampler.set_epoch(epoch)
        for step, x in enumerate(loader):
            if given.pause and is_first and step == 2 and epoch in (1, 2):
                Path(f"paused-{epoch}").touch()
                while not Path(f"go-{epoch}").exists():
                    time.sleep(0.05)
            time.sleep(0.1)
            optimizer.zero_grad()
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
        if is_first:
            Path("out").mkdir(exist_ok=True)
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
            torch.save(state, f"out/epoch_{epoch}.pt")
    if is_first:
        print("weights", torch.nn.utils.parameters_to_vector(model.parameters()).tolist())


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume")
    parser.add_argument("--pause", action="store_true")
    main(parser.parse_args())
