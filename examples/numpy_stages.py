"""Learn handwritten digits without torch, in pipeline stages and with a loss of your own. It needs own_layer.py.

mpirun -n 4 python numpy_stages.py --stages 2

The same command continues it after a stop, with any number of ranks and stages.
"""

from argparse import ArgumentParser
from importlib import import_module
from importlib.resources import files

import numpy as np
from own_layer import network

import hpctrain
from hpctrain import optim

parser = ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--stages", type=int, default=1)
parser.add_argument("--library", choices=["numpy", "cupy"], default="numpy")
parser.add_argument("--dir", default="runs/numpy_stages", help="the run directory; a run that is there is continued")
options = parser.parse_args()

xp, world = import_module(options.library), hpctrain.init()
if options.library == "cupy":
    xp.cuda.Device(world.own_gpu(xp.cuda.runtime.getDeviceCount())).use()

digits = np.load(files("hpctrain.data") / "digits.npz")
images, labels = xp.asarray(digits["images"].astype("float32") / 16), xp.asarray(digits["labels"])


def loss_fn(scores, y):
    """The loss of each sample, and the gradient of their sum with respect to the scores."""
    shares = xp.exp(scores - scores.max(1, keepdims=True))
    shares /= shares.sum(1, keepdims=True)
    is_label = y[:, None] == xp.arange(10)
    return -xp.log((shares * is_label).sum(1)), shares - is_label


with hpctrain.Run("numpy_stages", dir=options.dir) as run:
    model = network(xp, "float32", seed=0, input_shape=images.shape[1:], num_outputs=10)
    optimizer = optim.Adam(model.named_parameters(), lr=0.003)
    model, optimizer = hpctrain.distribute(model, optimizer, pipeline=options.stages)
    training = run.loader((images[:1440], labels[:1440]), batch_size=120)
    validation = run.loader((images[1440:], labels[1440:]), batch_size=120, shuffle=False)
    run.track(model=model, optimizer=optimizer)

    for _ in run.epochs(options.epochs):
        model.train()
        for x, y in training:
            optimizer.zero_grad()
            loss = hpctrain.forward_backward(model, loss_fn, x, y)
            optimizer.step()
            run.step(loss=loss)

        model.eval()
        correct = sum(run.sum(hpctrain.predict(model, x).argmax(1) == y) for x, y in validation)
        run.log(accuracy=correct / len(labels[1440:]))
