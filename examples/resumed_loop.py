"""Learn handwritten digits, with a checkpoint after each epoch from which any mesh continues.

mpirun -n 2 python resumed_loop.py --epochs 3 --pipeline 2
mpirun -n 4 python resumed_loop.py --epochs 6
"""

from argparse import ArgumentParser
from functools import partial
from importlib.resources import files
from pathlib import Path

import numpy as np
import torch
from torch.nn.functional import cross_entropy

import hpctrain

parser = ArgumentParser(description=__doc__)
parser.add_argument("--file", type=Path, default=Path("last.pt"), help="the checkpoint")
parser.add_argument("--epochs", type=int, default=6, help="number of epochs in all runs together")
parser.add_argument("--pipeline", type=int, default=1, help="number of stages")
options = parser.parse_args()

digits = np.load(files("hpctrain.data") / "digits.npz")
images = torch.from_numpy(digits["images"]).flatten(1) / 16
labels = torch.from_numpy(digits["labels"]).long()

world = hpctrain.init()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
model, optimizer = hpctrain.distribute(model, optimizer, pipeline=options.pipeline)
replica, replicas = hpctrain.replica(model)
loss_fn = partial(cross_entropy, reduction="sum")

if options.file.exists():
    state = torch.load(options.file)
    hpctrain.load_state_dict(model, optimizer, state)
    scheduler.load_state_dict(state["scheduler"])

for epoch in range(scheduler.last_epoch, options.epochs):
    for batch in torch.randperm(1440, generator=torch.Generator().manual_seed(epoch)).split(120):
        batch = batch[replica::replicas]
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_fn, images[batch], labels[batch])
        optimizer.step()
    scheduler.step()
    state = hpctrain.state_dict(model, optimizer)
    if world.rank == 0:
        print(f"epoch {epoch + 1}: loss {loss:.7f}")
        torch.save({**state, "scheduler": scheduler.state_dict()}, f"{options.file}.new")
        Path(f"{options.file}.new").replace(options.file)  # a job that is killed leaves a complete file
