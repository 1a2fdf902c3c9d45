"""Each kind of task has a row in the table, and the names of its interface are free for users."""

from typing import get_args

import pytest
import torch

import hpctrain
from hpctrain.inference.kind_commands import KindCommands
from hpctrain.job import settings
from hpctrain.train.task_kind import IncludedTask, TaskKind
from hpctrain.train.tasks.kinds import KINDS, commands_class, task_class

RESERVED = {*dir(hpctrain.Task)}
FORMER_HOOKS = {"describe_data", "deferred_model", "levers", "max_new_tokens", "prompt_batches", "describe_model"}
NAMES = {*dir(IncludedTask), *vars(IncludedTask()), *FORMER_HOOKS} - RESERVED


def test_the_table_has_the_values_of_the_setting():
    assert {"", *KINDS} == {*get_args(settings.Task.model_fields["kind"].annotation)}


@pytest.mark.parametrize("kind", KINDS)
def test_a_row_names_a_task_and_its_commands(kind):
    assert issubclass(task_class(settings.Task(kind=kind)), IncludedTask)
    assert issubclass(commands_class(settings.Task(kind=kind)), KindCommands)


def test_the_interface_takes_no_name_of_task():
    assert {name for name in vars(TaskKind) if not name.startswith("__")}.isdisjoint(RESERVED)


class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(3, 1)

    def datasets(self):
        data = torch.utils.data.TensorDataset(torch.randn(16, 3), torch.randn(16, 1))
        return data, data

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().sum(1)


def fail(self):
    raise AssertionError("a method of the user was taken for a hook")


Named = type("Named", (Line,), {"__module__": __name__, **{name: fail for name in NAMES if name[0] != "_"}})


def test_a_user_may_give_a_method_any_name_of_the_interface(tmp_path):
    weights = []
    for task in (Line, Named):
        run = tmp_path / task.__name__
        hpctrain.fit(task(), "training.epochs=2", "training.batch_size=8", "run.curves=false", f"run.dir={run}")
        trained = hpctrain.load_model(run, task=task())
        assert trained.predict([(torch.ones(3), torch.ones(1))]).shape == (1, 1)
        weights.append(trained.module.weight)
    assert torch.equal(*weights)
