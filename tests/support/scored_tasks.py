"""A small classifier that every axis but `domain` can divide, as a task and for `model.factory`."""

import torch
from torch.utils.data import TensorDataset

import hpctrain


class Network(torch.nn.Sequential):
    def tensor_placements(self):
        return {"3": hpctrain.classes()}


def network(input_shape=(4,), num_outputs=3):
    hidden = torch.nn.Linear(torch.Size(input_shape).numel(), 8)
    return Network(torch.nn.Flatten(), hidden, torch.nn.Tanh(), torch.nn.Linear(8, num_outputs))


class Classifier(hpctrain.Task):
    def __init__(self, num_classes=3):
        self.num_classes = num_classes

    def model(self):
        return network(num_outputs=self.num_classes)

    def datasets(self):
        inputs = torch.randn(105, 4, generator=torch.Generator().manual_seed(0))
        labels = inputs[:, : self.num_classes].argmax(1)
        return TensorDataset(inputs[:64], labels[:64]), TensorDataset(inputs[64:], labels[64:])

    def loss(self, outputs, batch):
        return hpctrain.cross_entropy(outputs, batch[1], reduction="none")


class WithStep(Classifier):
    def step(self, model, batch):
        return self.loss(model(batch[0]), batch)
