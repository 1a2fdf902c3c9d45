"""The run of a task is known by the task's arguments."""

import sys
from argparse import Namespace
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

import hpctrain
from hpctrain.run_dir.identity import differing_arguments
from hpctrain.train.task import arguments_of

X = torch.linspace(-1, 1, 24).reshape(12, 2)


@dataclass
class Line(hpctrain.Task):
    fold: object = 0
    note: str = ""

    def model(self):
        return torch.nn.Linear(2, 1)

    def datasets(self):
        held = torch.arange(12) % 3 == self.fold
        return [TensorDataset(X[rows], X[rows].sum(1)) for rows in (~held, held)]

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch[1]) ** 2


def fit(commands, task, steps, *settings, **launch):
    own = ("run.curves=false", "run.resume=auto", f"training.max_steps={steps}", "training.batch_size=4")
    commands.script = lambda: hpctrain.close(hpctrain.fit(task, *settings, *own).model)
    return commands.run([], [], **launch)


def test_each_fold_has_its_own_run(commands):
    visits = [fit(commands, Line(fold), steps).visits[0] for fold, steps in [(0, 1), (1, 2), (0, 3)]]
    assert [visit.first_step for visit in visits] == [0, 0, 1]
    assert visits[0].dir == visits[2].dir != visits[1].dir


def test_a_fold_that_is_no_argument_does_not_get_the_model_of_another(commands):
    fit(commands, task := Line(), 1)
    assert "other settings (optimizer.lr)" in fit(commands, task, 1, "optimizer.lr=0.5").output
    task.fold = 1
    refused = fit(commands, task, 1)
    assert (refused.code, "other validation data" in refused.output) == (2, True)


def test_a_named_directory_takes_other_arguments_only_to_train_on_with_the_same_data(commands):
    fit(commands, Line(), 1, "run.dir=r")
    assert "(fold), and other validation data" in fit(commands, Line(1), 2, "run.dir=r").output
    assert "(note), and has no step left" in fit(commands, Line(note="sesame"), 1, "run.dir=r").output
    assert fit(commands, Line(note="sesame"), 2, "run.dir=r").code == 0
    assert "sesame" not in Path("r/identity.json").read_text()


def test_a_task_with_hogwild_completes_on_one_rank(commands):
    assert fit(commands, Line(), 3, "parallel.strategy=hogwild").code == 0


def test_a_restart_has_the_job_file_of_its_first_launch(commands):
    Path("line.toml").write_text("optimizer.lr = 0.01\nrun.dir = 'r'")
    commands.while_down = lambda: Path("line.toml").write_text("optimizer.lr = 0.5\nrun.dir = 'r'")
    done = fit(commands, Line(), 2, "line.toml", is_supervised=True, fate="kill", after=2)
    assert [visit.run.loaded.job.optimizer.lr for visit in done.visits] == [0.01, 0.01]


@pytest.mark.parametrize(
    "make",
    [
        lambda k: np.arange(10**5) % 5 == k,
        lambda k: torch.nn.Dropout(k / 2),
        lambda k: partial(int, k),
        lambda k: lambda: k,
        lambda k: Subset(TensorDataset(X), [k, 5]),
        lambda k: Namespace(fold=k, net=torch.nn.Linear(2, 2), act=torch.relu),
        lambda k: {"rows": X[k::2].bfloat16(), "names": {"a", "b"}},
    ],
)
def test_arguments_count_by_their_content(make):
    assert arguments_of(Line(make(0))) == arguments_of(Line(fold=make(0))) != arguments_of(Line(make(1)))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (lambda x: x[0] * 2, lambda x: x[0] * 3),
        (lambda x: x * 2, lambda x: x**2),
        (lambda x: x[1:], lambda x: x[:1]),
        (lambda x: sum(y > 0 for y in x), lambda x: sum(y < 0 for y in x)),
        (lambda x: x[None], lambda x: x[None] * 2),
        (lambda x: x.sum(0, keepdim=True), lambda x: x.sum(0, keepdim=False)),
    ],
)
def test_lambdas_count_by_their_code(commands, first, second):
    visits = [fit(commands, Line(note=[function]), steps).visits[0] for function, steps in [(first, 1), (second, 2)]]
    assert [visit.first_step for visit in visits] == [0, 0]
    assert fit(commands, Line(note=[first]), 2).visits[0].dir == visits[0].dir


@pytest.mark.parametrize(
    ("function", "on_python_311", "on_python_314"),
    [
        (lambda x: x[0] * 2, "ea7e3ffebf9e0856", "7dc9588bc94a0967"),
        (lambda x: x[1:-1] + x[::2], "d008033cf2dd5ceb", "07a4f6772d26fc17"),
        (lambda x: x.sum(dim=1, keepdim=True), "0393d64852d3ed6d", "2de2df8fc02c7784"),
        (lambda x: x.view(-1, 28 * 28), "b721cd0ef5b680bc", "d80ce8588c0e09ca"),
        ({"scale": [lambda x: x / 255]}, "0e7de086fc7802a1", "5de5f95f8f873221"),
    ],
)
def test_a_lambda_that_an_earlier_release_has_recorded_is_known_again(function, on_python_311, on_python_314):
    """The digests are those of 0.6.0."""
    present = arguments_of(Line(function))
    assert differing_arguments(present, {"fold": f"data {on_python_311}"}) == []
    if sys.version_info[:2] == (3, 14):
        assert differing_arguments(present, {"fold": f"data {on_python_314}"}) == []
    assert differing_arguments(present, {"fold": "data 6a5bc45242418006"}) == ["fold"]  # of `lambda x: x`


def test_the_code_around_a_lambda_does_not_count():
    def described(source):
        exec(source, variables := {"torch": torch})
        return arguments_of(Line(variables["function"]))

    in_a_cell = described("function = lambda a, b: torch.abs(a - b)")
    assert described("import torch\nfunction = lambda x, y: torch.abs(\n    x\n    - y\n)") == in_a_cell


def test_a_lambda_that_another_python_has_recorded_is_compared_by_its_literals():
    recorded = {"fold": "data 7dc9588bc94a0967 ea7e3ffebf9e0856 python 3.99 0123456789abcdef"}
    assert differing_arguments(arguments_of(Line(lambda x: x[0] * 2)), recorded) == []
    assert differing_arguments(arguments_of(Line(lambda x: x[0] * 3)), recorded) == ["fold"]


def test_weights_of_nan_are_not_saved_although_they_are_not_distributed(commands):
    def script():
        model = torch.nn.Linear(2, 1).bfloat16()
        with hpctrain.Run("s", "run.curves=false", "checkpoint.every_steps=1", "checkpoint.keep=1", dir="r") as run:
            run.track(model=model, history=np.full(3, np.nan))
            for step in run.steps(3):
                model.bias.data += [1, np.nan][step]
                run.step()

    commands.script = script
    assert "after step 2 the weights model.bias are not finite" in commands.run([], []).output
    assert [path.name for path in Path("r/checkpoints").iterdir()] == ["step-00000001"]


def test_a_collate_that_drops_samples_is_named(commands):
    class Dropping(Line):
        def collate(self, samples):
            return super().collate(samples[:3])

    refused = fit(commands, Dropping(), 1)
    assert (refused.code, "collate() of the task Dropping" in refused.output) == (2, True)


@pytest.mark.parametrize("length", [2, 6])
def test_training_data_whose_length_changes_are_refused(commands, length):
    class Resizing(Line, hpctrain.Callback):
        def datasets(self):
            self.pool = Subset(super().datasets()[0], range(4))
            return self.pool, None

        def callbacks(self):
            return [self]

        def on_step(self, run, model, metrics):
            self.pool.indices = range(length)

    refused = fit(commands, Resizing(), 2)
    assert (refused.code, f"has changed from 4 to {length} samples" in refused.output) == (2, True)
