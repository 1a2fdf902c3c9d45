"""Jobs and scripts with a user's own layers, for the ranks of `test_gpu_cupy_own_layers.py`. They need no torch."""

import json
import os
import runpy
import sys
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
from support.own_layers import Gain, Gated
from support.run_files import metric_lines, summary

import hpctrain
from hpctrain import nn, optim
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.__main__ import main as train
from hpctrain.train.trainer import Trainer

EXAMPLES = Path(__file__).parents[2] / "examples"


@contextmanager
def counted():
    """Counts the `waits` of the host for a GPU; None on a real one, which does not count."""
    cupy = import_module("cupy")
    if on_host := sys.modules.get("cupy_on_host.counts"):
        with on_host.counted() as counts:
            yield counts
    elif hasattr(cupy.cuda, "counted"):
        result = SimpleNamespace()
        with cupy.cuda.counted() as counts:
            yield result
        result.waits = counts["waited"]
    else:
        yield SimpleNamespace(waits=None)


def device_in_header(folder):
    return json.loads(RunDir(folder).begin.read_text())["device"]


def results(group, folder):
    group.barrier()  # rank 0 writes the files
    lines = metric_lines(folder)
    return SimpleNamespace(
        losses=[line["loss"] for line in lines if "loss" in line],
        last=lines[-1],
        device=device_in_header(folder),
        summary=summary(folder),
    )


def job(group, folder, *settings):
    """The results also have the waits of each rank in the step before the last."""
    waits, run_step = [], Trainer._run_step

    def counting(*arguments):
        with counted() as counts:
            result = run_step(*arguments)
        waits.append(counts.waits)
        return result

    common = "run.log_every=1", "run.curves=false", "run.resume=auto", f"run.dir={folder}"
    with patch.object(Trainer, "_run_step", counting), patch.object(sys, "path", [str(EXAMPLES), *sys.path]):
        assert train([*common, *settings]) == 0
    found = results(group, folder)
    found.waits = group.comm.gather_objects(waits[-2])
    return found


def example(group, folder, name, *options):
    arguments = [str(EXAMPLES / name), "--epochs", "1", "--dir", str(folder), *options]
    with (
        patch.multiple(sys, argv=arguments, path=[str(EXAMPLES), *sys.path]),
        patch.dict(os.environ, HPCTRAIN_SETTINGS="run.log_every=1 run.curves=false"),
    ):
        runpy.run_path(arguments[0], run_name="__main__")
    return results(group, folder)


def without_own_layer(xp, dtype, seed, width=128):
    """The network of own_layer.py without its Gain."""
    first = [nn.Flatten(), nn.Linear(xp, 64, width, dtype), nn.Tanh(xp)]
    model = nn.Sequential([*first, nn.Linear(xp, width, width, dtype), nn.Tanh(xp), nn.Linear(xp, width, 10, dtype)])
    nn.initialize(model, seed)
    return model


def drawn(xp):
    """Its weights come from CuPy's global generator."""
    layer = nn.Linear(xp, 64, 10, "float64")
    layer.weight.value[...] = xp.random.normal(size=layer.weight.value.shape)
    return nn.Sequential([nn.Flatten(), layer])


def waits_of_loop(group, num_own_layers, options):
    """Those of each rank in the third step of a loop with `forward_backward`."""
    xp = import_module("cupy")
    xp.cuda.Device(group.own_gpu(xp.cuda.runtime.getDeviceCount())).use()
    own = [Gain(xp, 4), Gated(xp, 4), Gain(xp, 4)][:num_own_layers]
    model = nn.Sequential([nn.Linear(xp, 4, 4, "float64"), *own[:1], nn.Linear(xp, 4, 4, "float64"), *own[1:]])
    nn.initialize(model, 0)
    optimizer = optim.Adam(model.named_parameters(), lr=0.01)
    model, optimizer = hpctrain.distribute(model, optimizer, **options)
    x = xp.asarray(np.linspace(-1, 1, 32).reshape(8, 4))

    def loss_fn(outputs, targets):
        error = outputs - targets
        return (error * error).sum(1), 2 * error

    for _ in range(3):
        with counted() as counts:
            optimizer.zero_grad()
            hpctrain.forward_backward(model, loss_fn, x, x)
            optimizer.step()
    hpctrain.close(model)
    return group.comm.gather_objects(counts.waits)
