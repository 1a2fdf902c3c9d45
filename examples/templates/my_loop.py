"""A training loop to start from: replace its model, its data and its loss with yours.

mpirun -n 2 python my_loop.py

After a stop (SIGUSR1, exit code 75) the same command continues it, on any number of ranks.
"""

from argparse import ArgumentParser

import torch

import hpctrain


def waves(size: int) -> torch.utils.data.Dataset:
    """Any torch Dataset. Every rank opens all of it, and reads only its own samples."""
    points = torch.rand(size, 2) * 4 - 2
    return torch.utils.data.TensorDataset(points, points.sin().sum(1, keepdim=True))


parser = ArgumentParser(description=__doc__)
parser.add_argument("--dir", default="runs/my_loop", help="the run directory; a run that is there is continued")
parser.add_argument("--epochs", type=int, default=5)
options = parser.parse_args()

with hpctrain.Run("my_loop", dir=options.dir) as run:
    on_gpu = run.device.type == "cuda"
    training = run.loader(waves(1000), batch_size=64, pin_memory=on_gpu)  # over all ranks together
    validation = run.loader(waves(200), batch_size=64, shuffle=False, pin_memory=on_gpu)

    model = torch.nn.Sequential(torch.nn.Linear(2, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1)).to(run.device)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer = hpctrain.distribute(model, optimizer)
    run.track(model=model, optimizer=optimizer, scheduler=scheduler)  # saved in checkpoints, and loaded here

    def losses(points: torch.Tensor, heights: torch.Tensor) -> torch.Tensor:
        """A value for each sample, not their mean."""
        points, heights = points.to(run.device, non_blocking=True), heights.to(run.device, non_blocking=True)
        return (model(points) - heights).square().mean(1)

    for _ in run.epochs(options.epochs):
        model.train()
        for batch in training:
            optimizer.zero_grad()
            loss = run.mean(losses(*batch))
            loss.backward()
            optimizer.step()
            run.step(loss=loss)  # last in a step: the run may save and stop here
        scheduler.step()

        model.eval()
        with torch.no_grad():
            total = sum(run.sum(losses(*batch)) for batch in validation)
        run.log(loss=total / len(validation.dataset))
