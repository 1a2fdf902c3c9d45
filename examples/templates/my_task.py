"""A task to start from: replace its model, its data and its loss with yours. Its settings are in my_task.toml.

mpirun -n 2 python -m hpctrain.train my_task.toml
"""

import torch

import hpctrain


class Waves(torch.utils.data.Dataset):
    """Any torch Dataset. Every rank opens all of it, and reads only its own samples."""

    def __init__(self, size: int, seed: int) -> None:
        self.points = torch.rand(size, 2, generator=torch.Generator().manual_seed(seed)) * 4 - 2

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        point = self.points[index]
        return {"point": point, "height": point.sin().sum(0, keepdim=True)}


class MyTask(hpctrain.Task):
    """What is learned. `help(hpctrain.Task)` lists further methods: weights, collate, optimizer, callbacks, step."""

    def __init__(self, width: int = 32) -> None:
        """Gets the `options` of the job file."""
        self.width = width

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(2, self.width), torch.nn.Tanh(), torch.nn.Linear(self.width, 1))

    def datasets(self):
        """For training and for validation."""
        return Waves(1000, seed=0), Waves(200, seed=1)

    def inputs(self, batch):
        """What the model is called with."""
        return batch["point"]

    def loss(self, outputs, batch):
        """A value for each sample, not their mean. A dict of such terms is added up."""
        return (outputs - batch["height"]).square().mean(1)

    def metrics(self, outputs, batch):
        """More values for each sample, whose means are reported."""
        return {"absolute_error": (outputs - batch["height"]).abs().mean(1)}
