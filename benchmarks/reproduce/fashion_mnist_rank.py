"""Ten epochs of an MLP on Fashion-MNIST, as in PyTorch's tutorial. Started again, it resumes."""

from __future__ import annotations

import argparse
import signal
from pathlib import Path
from statistics import fmean

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpctrain
from benchmarks.reproduce.data import read_fashion_mnist


def mlp() -> nn.Module:
    """With the initial weights of the tutorial's page."""
    torch.manual_seed(42)
    hidden = [nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU()]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(512, 10))


def main() -> None:
    """Train, and log the test loss and accuracy of each epoch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("fashion_mnist", type=Path)
    parser.add_argument("--stop-in-step", type=int, help="SIGUSR1 arrives, as from Slurm before a time limit")
    asked = parser.parse_args()

    # Steps are so short that several threads of a rank would mostly wait for each other on a busy machine.
    settings = ["run.threads=1", "run.kernels=auto", "run.log_every=100", "run.curves=false", "run.device=cpu"]
    with hpctrain.Run("fashion_mnist", *settings, dir=asked.run_dir) as run:
        test_data = read_fashion_mnist(asked.fashion_mnist, "t10k")
        training = run.loader(read_fashion_mnist(asked.fashion_mnist, "train"), batch_size=64, shuffle=False)
        test = run.loader(test_data, batch_size=64, shuffle=False)
        model = mlp()
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=1e-3))
        run.track(model=model, optimizer=optimizer)
        first_step = run.num_steps + 1

        for _ in run.epochs(10):
            for images, labels in training:
                if run.num_steps + 1 == asked.stop_in_step:
                    signal.raise_signal(signal.SIGUSR1)
                optimizer.zero_grad()
                loss = run.mean(cross_entropy(model(images), labels, reduction="none"))
                loss.backward()
                optimizer.step()
                run.step(loss=loss, first_step=first_step)

            # The tutorial averages the means of batches, although the last batch is smaller.
            batch_losses = []
            correct = 0
            with torch.no_grad():
                for images, labels in test:
                    logits = model(images)
                    batch_losses.append(float(run.mean(cross_entropy(logits, labels, reduction="none"))))
                    correct += int(run.sum(logits.argmax(1) == labels))
            run.log(test_loss=fmean(batch_losses), test_accuracy=correct / len(test_data))


if __name__ == "__main__":
    main()
