"""A resume names the state of a task and its callbacks that it has not restored."""

import time

import numpy as np
import pytest
import torch

import hpctrain

pytestmark = pytest.mark.most_ranks(2)

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")


class WarmUp(hpctrain.Callback):
    def __init__(self, task):
        self.task, self.seen = task, 0

    def on_step(self, run, model, metrics):
        self.seen += 1
        self.task.warmth = run.num_steps / 10


class Forgetful(hpctrain.Task):
    calls, warmth = 0, 0.0

    def __init__(self):
        self.rng = np.random.default_rng(0)

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 1))

    def datasets(self):
        return torch.utils.data.TensorDataset(torch.arange(24.0).reshape(8, 3) / 24), None

    def callbacks(self):
        return [WarmUp(self)]

    def loss(self, outputs, batch):
        self.calls += 1
        return (outputs[:, 0] - self.rng.normal() - self.warmth).square() * min(1, self.calls / 10)


class Restored(WarmUp):
    def on_start(self, run, model):
        self.seen, self.task.warmth = run.num_steps, run.num_steps / 10
        self.task.starts += 1


class Careful(Forgetful):
    scale, starts, seconds = 1.0, 0, 0.0

    def __init__(self):
        super().__init__()
        self.noise = torch.Generator()

    def callbacks(self):
        return [Restored(self)]

    def loss(self, outputs, batch):
        began = time.monotonic()
        self.noise.manual_seed(self.calls)
        self.last = self.scale * torch.rand((), generator=self.noise)
        self.seconds += time.monotonic() - began
        return super().loss(outputs, batch) * self.last

    def state_dict(self):
        return {"calls": float(self.calls), "starts": self.starts, "rng": self.rng.bit_generator.state}

    def load_state_dict(self, state):
        self.calls, self.starts, self.rng.bit_generator.state = int(state["calls"]), state["starts"], state["rng"]


class Noisy(Forgetful):
    """`Careful` seeds a generator of the same name in each step."""

    def __init__(self):
        self.noise = torch.Generator().manual_seed(0)

    def callbacks(self):
        return []

    def loss(self, outputs, batch):
        return (outputs[:, 0] - torch.rand((), generator=self.noise)).square()


@pytest.fixture
def fit(group, folder, capfd):
    """Returns what a start has printed on rank 0."""

    def fit(task, steps, *settings):
        settings = f"run.dir={folder}", "run.resume=auto", f"training.max_steps={steps}", *settings
        hpctrain.fit(task, *QUIET, "training.batch_size=4", *settings)
        return group.comm.gather_objects(" ".join(capfd.readouterr().out.split()))[0]

    return fit


def test_lost_numbers_and_generators_are_named_also_without_a_canary(fit):
    assert "does not restore" not in fit(Forgetful(), 3, "checkpoint.canary=false")
    lost = "Forgetful.calls, Forgetful.warmth, Forgetful.rng and WarmUp.seen"
    assert f"does not restore {lost}, which training had changed" in fit(Forgetful(), 4, "checkpoint.canary=false")


def test_restored_and_recomputed_values_clocks_and_edited_constants_get_no_note(fit, monkeypatch):
    fit(Careful(), 3)
    monkeypatch.setattr(Careful, "scale", 2.0)
    task = Careful()
    assert "does not restore" not in fit(task, 4)
    assert task.starts == 2


def test_another_task_in_the_file_hides_no_generator(fit):
    fit(Noisy(), 3)
    assert "does not restore Noisy.noise, which" in fit(Noisy(), 4)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("task", "is_lost"), [(Forgetful, True), (Careful, False)])
def test_the_last_stage_of_a_pipeline_is_compared_too(fit, task, is_lost):
    settings = "parallel.pipeline=2", "checkpoint.snapshot_seconds=0.001"
    fit(task(), 3, *settings)
    printed = fit(task(), 4, *settings)
    assert ("does not restore" in printed, "Forgetful.calls" in printed) == (is_lost, is_lost)
