"""Learn handwritten digits with NumPy and mpi4py alone. numpy_loop.py is the same with hpctrain."""

from argparse import ArgumentParser
from importlib.resources import files

import numpy as np
from mpi4py import MPI

parser = ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--width", type=int, default=256)
options = parser.parse_args()

digits = np.load(files("hpctrain.data") / "digits.npz")
images, labels = digits["images"].reshape(-1, 64).astype("float32") / 16, digits["labels"]
random = np.random.default_rng(0)
shapes = [(64, options.width), (options.width, options.width), (options.width, 10)]
weights = [random.normal(0, (2 / rows) ** 0.5, (rows, columns)).astype("float32") for rows, columns in shapes]


def forward(x):
    """The input of each layer, and the scores."""
    inputs = [x]
    for weight in weights[:-1]:
        inputs.append(np.maximum(inputs[-1] @ weight, 0))
    return inputs, inputs[-1] @ weights[-1]


def backward(x, y):
    """The loss of each sample, and the gradients of their sum."""
    inputs, scores = forward(x)
    shares = np.exp(scores - scores.max(1, keepdims=True))
    shares /= shares.sum(1, keepdims=True)
    is_label = y[:, None] == np.arange(10)
    error, gradients = shares - is_label, []
    for weight, layer_input in zip(weights[::-1], inputs[::-1], strict=True):
        gradients.insert(0, layer_input.T @ error)
        error = (error @ weight.T) * (layer_input > 0)
    return -np.log((shares * is_label).sum(1)), gradients


comm = MPI.COMM_WORLD
for epoch in range(options.epochs):
    for batch in random.permutation(1440).reshape(-1, 120):
        own = batch[comm.rank :: comm.size]
        losses, gradients = backward(images[own], labels[own])
        for weight, gradient in zip(weights, gradients, strict=True):
            comm.Allreduce(MPI.IN_PLACE, gradient)
            weight -= 0.2 / len(batch) * gradient
        loss = comm.allreduce(losses.sum()) / len(batch)
    accuracy = (forward(images[1440:])[1].argmax(1) == labels[1440:]).mean()
    if comm.rank == 0:
        print(f"epoch {epoch + 1}  loss {loss:.4f}  test accuracy {accuracy:.1%}")
