"""Tasks that read new data, and a way to run `evaluate` and `predict` on the ranks of a test."""

from importlib import import_module

import numpy as np
import pytest
import torch

import hpctrain


def command(world, name, *arguments):
    """Returns the exit code, or raises what would end the ranks."""
    module = import_module(f"hpctrain.inference.{name}")

    def here(parser, words, work):
        return work(parser.parse_intermixed_args(words), world)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "run_on_ranks", here)
        return module.main([*map(str, arguments)])


def points(number, seed):
    inputs = np.random.default_rng(seed).normal(3, 2, (number, 6)).astype(np.float32)
    return inputs, inputs[:, :3].argmax(1)


class Centred(hpctrain.Task):
    """Its scaling is computed in datasets()."""

    def __init__(self, fold=0):
        self.fold, self.mean = fold, 0

    def model(self):
        layers = [torch.nn.Linear(6, 16), torch.nn.ReLU(), torch.nn.Dropout(0.2), torch.nn.Linear(16, 3)]
        model = torch.nn.Sequential(*layers)
        model.tensor_placements = lambda: {"0": hpctrain.column(), "3": hpctrain.row()}
        return model

    def datasets(self):
        self.mean = points(64, self.fold)[0].mean(0)
        return self.samples(*points(64, self.fold)), self.samples(*points(21, 9))

    def samples(self, inputs, classes):
        return [
            {"x": x - self.mean, "y": y, "id": f"{n:03}"} for n, (x, y) in enumerate(zip(inputs, classes, strict=True))
        ]

    def read_data(self, path):
        inputs = np.load(path)
        return self.samples(inputs, inputs[:, :3].argmax(1))

    def inputs(self, batch):
        return batch["x"]

    def loss(self, outputs, batch):
        return torch.nn.functional.cross_entropy(outputs, batch["y"], reduction="none")


class Named(Centred):
    class_names = ("a", "b", "c")

    def metric_inputs(self, outputs, batch):
        return outputs, batch["y"]


class Mirrored(Centred):
    def prediction_step(self, model, batch):
        return {"prediction": model(batch["x"]) - model(-batch["x"]), "name": batch["id"]}


class CountingLinear(torch.nn.Linear):
    count = 0

    def forward(self, inputs):
        self.count += self.training
        return super().forward(inputs) * (1 + self.count)

    def get_extra_state(self):
        return {"count": self.count}

    def set_extra_state(self, state):
        self.count = state["count"]


class WithExtraState(Centred):
    def model(self):
        return CountingLinear(6, 3)
