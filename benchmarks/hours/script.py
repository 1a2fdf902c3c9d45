"""A script for torchrun that restarts its worker, validates and saves in each epoch. Arguments: FILE EPOCHS."""

import sys

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def main() -> None:
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    layers = torch.nn.Linear(256, 1024), torch.nn.ReLU(), torch.nn.Linear(1024, 256)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    data = TensorDataset(torch.randn(20 * 512 * torch.distributed.get_world_size(), 256))
    loader = DataLoader(data, 512, sampler=DistributedSampler(data), num_workers=1)
    for _ in range(int(sys.argv[2])):
        for (inputs,) in loader:
            optimizer.zero_grad()
            (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
        with torch.no_grad():
            loss = sum((model(inputs) - inputs).square().mean() for (inputs,) in DataLoader(data, 512))
        if torch.distributed.get_rank() == 0:
            torch.save({"model": model.state_dict(), "loss": loss}, sys.argv[1])
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
