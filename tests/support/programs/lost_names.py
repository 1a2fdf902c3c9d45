"""Trains plain replicas without one private name of torch at a time: `lost_names.py FOLDER NAME ...`.

Each name is an entry of `internals.NAMES`, several joined by "+", or "nothing". It gets a process of its own, which
prints a line of JSON.
"""

import contextlib
import hashlib
import json
import os
import re
import sys
import traceback
import warnings
from dataclasses import replace
from pathlib import Path

import torch
import torch._dynamo

import hpctrain
from hpctrain.torch_support import internals

SHORT = "training.max_steps=2", "training.batch_size=8", "run.curves=false"
# Every mesh connects its axes, also those of one rank, which needs `tensor_exchanges`.
OF_OTHER_AXES = re.compile(
    r"hpctrain\.parallel\.(tensor(?!_exchanges)|pipeline|domain|.*(fully_sharded|sharded_tensor))"
)


def lose(name):
    """Only hpctrain misses it, as if torch had renamed it everywhere."""
    if name == "nothing":
        return
    entry = internals.NAMES[name]
    internals.NAMES[name] = replace(entry, path=f"{entry.path}_renamed")


def make_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)
    return torch.nn.Sequential(*layers)


def script(folder, epochs, read_gradients):
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    dataset = torch.utils.data.TensorDataset(torch.randn(16, 3), torch.randn(16, 1))
    with hpctrain.Run("lost", dir=folder) as run:
        hpctrain.distribute(model, optimizer, read_gradients=read_gradients)
        loader = run.loader(dataset, batch_size=8)
        run.track(model=model, optimizer=optimizer)
        kept = []
        for _ in run.epochs(epochs):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss = run.mean((model(inputs) - targets) ** 2)
                loss.backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                kept.append((model[0].weight.grad, torch.asarray(model[0].weight.grad, copy=True)))
                optimizer.step()
                run.step(loss=loss)
        assert len(kept) == 2  # the second call resumes
        assert all(torch.equal(gradient, copy) for gradient, copy in kept)
    hpctrain.close(model)
    return hashlib.sha256(b"".join(x.numpy().tobytes() for x in model.state_dict().values())).hexdigest()


class Regression(hpctrain.Task):
    def model(self):
        return make_model()

    def datasets(self):
        dataset = torch.utils.data.TensorDataset(torch.linspace(0, 1, 48).view(16, 3), torch.ones(16, 1))
        return dataset, dataset

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().sum(1)


def job(folder):
    from hpctrain.train.__main__ import main

    built_in = str(Path(__file__).parents[3] / "jobs" / "digits_cnn.toml")
    assert not main([built_in, "model.engine=torch", "training.accumulate=2", f"run.dir={folder}", *SHORT])
    return json.loads((folder / "summary.json").read_text())["weights_sha256"]


def other_axes():
    return sorted(name for name in sys.modules if OF_OTHER_AXES.match(name))


def train(folder, names):
    for name in names.split("+"):
        lose(name)
    world = hpctrain.init()
    with warnings.catch_warnings(record=True) as caught, contextlib.redirect_stdout(sys.stderr):
        warnings.simplefilter("always")
        weights = [script(folder / str(reads), epochs, reads) for reads in (True, False) for epochs in (1, 2)]
        weights.append(job(folder / "job"))
        modules = {"script and job": other_axes()}
        weights.append(hpctrain.fit(Regression(), f"run.dir={folder / 'task'}", *SHORT).summary["weights_sha256"])
        modules["task"] = other_axes()
    notes = [str(warning.message) for warning in caught if "_renamed" in str(warning.message)]
    if world.rank == 0:
        print(json.dumps({"lost": names, "weights": weights, "notes": notes, "modules": modules}), flush=True)


if __name__ == "__main__":
    root, *forked, last = sys.argv[1:]
    for number, names in enumerate(forked):
        if os.fork() == 0:
            try:
                train(Path(root) / str(number), names)
            except BaseException:
                traceback.print_exc()
            os._exit(0)
        os.wait()
    train(Path(root) / "last", last)
