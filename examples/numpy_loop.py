"""Learn handwritten digits with plain arrays of NumPy or CuPy, and hand-written gradients.

mpirun -n 2 python numpy_loop.py

It is mpi4py_loop.py with logs and checkpoints. The same command continues it after a stop, on any number of ranks.
"""

from argparse import ArgumentParser
from importlib import import_module
from importlib.resources import files

import numpy as np

import hpctrain

parser = ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--width", type=int, default=256)
parser.add_argument("--algorithm", default="auto", help="of the all-reduce, such as ring")
parser.add_argument("--library", choices=["numpy", "cupy"], default="numpy")
parser.add_argument("--dir", default="runs/numpy_loop", help="the run directory; a run that is there is continued")
options = parser.parse_args()

xp, world = import_module(options.library), hpctrain.init()
if options.library == "cupy":
    xp.cuda.Device(world.own_gpu(xp.cuda.runtime.getDeviceCount())).use()

digits = np.load(files("hpctrain.data") / "digits.npz")
images, labels = xp.asarray(digits["images"].reshape(-1, 64).astype("float32") / 16), xp.asarray(digits["labels"])
random = np.random.default_rng(0)
shapes = [(64, options.width), (options.width, options.width), (options.width, 10)]
weights = [xp.asarray(random.normal(0, (2 / rows) ** 0.5, (rows, columns)), "float32") for rows, columns in shapes]


def forward(x):
    """The input of each layer, and the scores."""
    inputs = [x]
    for weight in weights[:-1]:
        inputs.append(xp.maximum(inputs[-1] @ weight, 0))
    return inputs, inputs[-1] @ weights[-1]


def backward(x, y):
    """The loss of each sample, and the gradients of their sum."""
    inputs, scores = forward(x)
    shares = xp.exp(scores - scores.max(1, keepdims=True))
    shares /= shares.sum(1, keepdims=True)
    is_label = y[:, None] == xp.arange(10)
    error, gradients = shares - is_label, []
    for weight, layer_input in zip(weights[::-1], inputs[::-1], strict=True):
        gradients.insert(0, layer_input.T @ error)
        error = (error @ weight.T) * (layer_input > 0)
    return -xp.log((shares * is_label).sum(1)), gradients


with hpctrain.Run("numpy_loop", dir=options.dir) as run:
    loader = run.loader((images[:1440], labels[:1440]), batch_size=120)  # over all ranks together
    run.track(weights=weights)  # saved in checkpoints, and loaded here
    for _ in run.epochs(options.epochs):
        for x, y in loader:
            losses, gradients = backward(x, y)
            for weight, gradient in zip(weights, gradients, strict=True):
                world.all_reduce(gradient, algorithm=options.algorithm)
                weight -= 0.2 / loader.global_size * gradient
            run.step(loss=run.mean(losses))  # last in a step: the run may save and stop here
        run.log(accuracy=(forward(images[1440:])[1].argmax(1) == labels[1440:]).mean())
