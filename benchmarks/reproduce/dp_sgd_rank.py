"""DP-SGD of a small CNN on Fashion-MNIST, with the settings of Tramèr and Boneh."""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.reproduce.data import read_fashion_mnist

PRIVACY = ("privacy.noise=2.15", "privacy.clip_norm=0.1", "privacy.delta=1e-5")


def cnn() -> nn.Module:
    """With 26,010 weights."""
    first = [nn.Conv2d(1, 16, kernel_size=8, stride=2, padding=2), nn.Tanh(), nn.MaxPool2d(2, stride=1)]
    second = [nn.Conv2d(16, 32, kernel_size=4, stride=2), nn.Tanh(), nn.MaxPool2d(2, stride=1)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.Tanh(), nn.Linear(32, 10))


def main() -> None:
    """Train, and log the test accuracy of each epoch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("fashion_mnist", type=Path)
    parser.add_argument("--epochs", type=int, default=40)
    asked = parser.parse_args()

    settings = [*PRIVACY, "run.kernels=auto", "run.curves=false", "run.device=cpu"]
    with hpctrain.Run("dp_sgd", *settings, dir=asked.run_dir) as run:
        test_data = read_fashion_mnist(asked.fashion_mnist, "t10k")
        # Without the partial batch an epoch has 29 steps, which the published noise was computed for.
        training = run.loader(read_fashion_mnist(asked.fashion_mnist, "train"), batch_size=2048, drop_last=True)
        test = run.loader(test_data, batch_size=500, shuffle=False)
        model = cnn()
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=4.0, momentum=0.9))
        run.track(model=model, optimizer=optimizer)

        for _ in run.epochs(asked.epochs):
            for images, labels in training:
                optimizer.zero_grad()
                run.mean(cross_entropy(model(images), labels, reduction="none")).backward()
                optimizer.step()
                run.step()

            correct = 0
            with torch.no_grad():
                for images, labels in test:
                    correct += int(run.sum(model(images).argmax(1) == labels))
            run.log(test_accuracy=correct / len(test_data))


if __name__ == "__main__":
    main()
