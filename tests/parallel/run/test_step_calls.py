"""A step runs only the parts that have work: the calls of our own Python functions in it are counted."""

import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.run.step_end import StepEnd

pytestmark = pytest.mark.most_ranks(2)

PACKAGE = str(Path(hpctrain.__file__).parent)
STEPS = 48
# How often a waiting rank polls depends on the machine. Without MPI, our own code does the work of that library.
LEFT_OUT = tuple(f"{PACKAGE}/comm/{name}" for name in ("backoff.py", "local/", "gloo/"))
QUIET = ["run.curves=false", "run.progress=none", "run.count_flops=false"]
JOB = [*QUIET, "training.batch_size=8", f"training.max_steps={STEPS}"]
X, Y = np.random.default_rng(0).normal(size=(8 * STEPS, 4)).astype("float32"), np.arange(8 * STEPS) % 3


def network(num_layers):
    return torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(num_layers)))


def losses(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs, targets, reduction="none")


class Classify(hpctrain.Task):
    def __init__(self, num_layers):
        self.num_layers = num_layers

    def model(self):
        return network(self.num_layers)

    def datasets(self):
        return torch.utils.data.TensorDataset(torch.from_numpy(X), torch.from_numpy(Y)), None

    def inputs(self, batch):
        return batch[0]

    def loss(self, outputs, batch):
        return losses(outputs, batch[1])


def job(folder, *settings):
    hpctrain.fit(folder / "job.toml", *JOB, f"run.dir={folder / 'run'}", *settings)


def task(folder, num_layers=2):
    hpctrain.fit(Classify(num_layers), *JOB, f"run.dir={folder / f'run{num_layers}'}")


def loop(folder, num_layers=2):
    with hpctrain.Run("loop", *QUIET, dir=folder / f"run{num_layers}") as run:
        model = network(num_layers)
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=run.world)
        loader = run.loader((torch.from_numpy(X), torch.from_numpy(Y)), batch_size=8)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss = run.mean(losses(model(inputs), targets))
                loss.backward()
                optimizer.step()
                run.step(loss=loss)


def calls_of_a_step(train, *arguments):
    """The fewest calls of each function in a late step. Some steps are logged or checked, and some wait for a rank."""
    steps = [Counter()]

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            if frame.f_code is StepEnd.record_step.__code__:
                steps.append(Counter())
            steps[-1][frame.f_code] += 1

    sys.setprofile(count)
    try:
        train(*arguments)
    finally:
        sys.setprofile(None)
    assert len(steps) == STEPS + 1
    fewest = steps[-2]
    for step in steps[STEPS // 2 : -1]:
        fewest &= step
    return Counter({code: number for code, number in fewest.items() if not code.co_filename.startswith(LEFT_OUT)})


@pytest.fixture
def folder(world, tmp_path):
    folder = world.group.comm.gather_objects(tmp_path)[0]
    if world.group.rank == 0:
        np.savez(folder / "data.npz", x=X, y=Y)
        data = f'data = {{source = "npy", path = "{folder / "data.npz"}", test_fraction = 0.0}}'
        (folder / "job.toml").write_text(f'{data}\nmodel = {{kind = "mlp", hidden = [4], dropout = 0.0}}\n')
    world.group.barrier()
    return folder


@pytest.mark.parametrize(
    ("train", "settings", "most_calls"),
    [
        (job, [], 225),
        (job, ["training.clip_norm=0.01", "training.precision=bf16_mixed"], 305),
        (job, ["model.engine=numpy"], 230),
        (task, [], 380),
        (loop, [], 225),
    ],
    ids=["job", "clipped_16_bits", "numpy", "task", "loop"],
)
def test_a_step_makes_few_calls(folder, train, settings, most_calls):
    calls = calls_of_a_step(train, folder, *settings)
    assert calls.total() <= most_calls, "\n".join(
        f"{number} {code.co_qualname} in {code.co_filename}" for code, number in calls.most_common()
    )


@pytest.mark.parametrize(("train", "most_calls"), [(task, 3.5), (loop, 1.5)])
def test_a_further_weight_adds_few_calls(folder, train, most_calls):
    few, many = (calls_of_a_step(train, folder, num_layers).total() for num_layers in (2, 12))
    assert (many - few) / 20 <= most_calls
