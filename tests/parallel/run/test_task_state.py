"""A resume names the state of a task and its callbacks that it has not restored."""

import json
import time

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.checks.resume.task_check import TaskCheck

pytestmark = pytest.mark.most_ranks(2)

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")


class WarmUp(hpctrain.Callback):
    def __init__(self, task):
        self.task, self.seen = task, 0

    def on_step(self, run, model, metrics):
        self.seen += 1
        self.task.warmth = self.seen / 10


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


class Cooling(torch.nn.Linear):
    heat = 1.0

    def forward(self, x):
        self.heat *= 0.9
        return super().forward(x.flatten(1)) * self.heat


def cooling(input_shape, num_outputs):
    return Cooling(int(np.prod(input_shape)), num_outputs)


class Jittered(torch.utils.data.TensorDataset):
    def __init__(self):
        super().__init__(torch.arange(24.0).reshape(8, 3) / 24)
        self.jitter = np.random.default_rng(0)

    def __getitem__(self, index):
        return (self.tensors[0][index] + self.jitter.random(),)


class Balanced(Forgetful, hpctrain.Callback):
    def __init__(self):
        self.factors = torch.ones(1)

    def model(self):
        return Cooling(3, 1)

    def datasets(self):
        return Jittered(), None

    def callbacks(self):
        return [self]

    def on_step(self, run, model, metrics):
        self.factors = self.factors * 0.9

    def loss(self, outputs, batch):
        return (self.factors * outputs).square().sum(1)


class Chatty(Forgetful, hpctrain.Callback):
    def __init__(self):
        self.window, self.num_samples, self.features = [], 0, []

    def model(self):
        model = super().model()
        model[0].register_forward_hook(lambda _, __, output: self.features.append(output))
        return model

    def callbacks(self):
        return [self]

    def step(self, model, batch):
        self.features.clear()
        self.num_samples += len(batch[0])
        return model(batch[0]).square().sum(1) + self.features[0].square().sum(1)

    def on_step(self, run, model, metrics):
        self.window.append(metrics["loss"])
        run.log(smooth=np.mean(self.window[-3:]), done=self.num_samples)


@pytest.fixture
def fit(group, folder):
    """Returns the texts of the run's notes with this id; of its warnings by default."""

    def fit(task, steps, *settings, wanted="warning"):
        settings = f"run.dir={folder}", "run.resume=auto", f"training.max_steps={steps}", *settings
        summary = hpctrain.fit(task, *QUIET, "training.batch_size=4", "checkpoint.canary=false", *settings).summary
        notes = group.comm.gather_objects(summary["notes"])[0]
        return " ".join(note["text"] for note in notes if wanted in (note["id"], note["level"]))

    return fit


@pytest.mark.parametrize(
    ("task", "names"),
    [
        (Forgetful, "WarmUp.seen, Forgetful.rng, Forgetful.calls and Forgetful.warmth"),
        (Noisy, "Noisy.noise"),
        (Balanced, "model.heat, dataset.jitter and Balanced.factors"),
    ],
)
def test_lost_state_is_named_at_the_save_and_when_a_step_follows(fit, task, names):
    at_save = fit(task(), 3, wanted="state-not-saved")
    assert at_save.startswith("a resume cannot restore ")
    set_by_hooks = {"WarmUp.seen", "Forgetful.warmth"}
    assert all(name in at_save for name in {*names.replace(" and", ",").split(", ")} - set_by_hooks)
    assert fit(task(), 3, wanted="state-not-saved") == at_save
    assert fit(task(), 3, wanted="resume-not-exact") == ""
    assert f"has lost state that may change its results: it differs in {names}. " in fit(task(), 4)


def test_restored_and_recomputed_values_clocks_and_edited_constants_get_no_warning(fit, monkeypatch):
    fit(Careful(), 3)
    monkeypatch.setattr(Careful, "scale", 2.0)
    task = Careful()
    assert fit(task, 4) == ""
    assert task.starts == 2


def test_what_is_only_reported_gets_a_plain_note(fit):
    fit(Chatty(), 3)
    assert "Chatty.num_samples and Chatty.window, which" in fit(Chatty(), 4, wanted="resume-not-restored")
    assert fit(Chatty(), 5) == ""


def test_the_model_of_a_factory_is_compared(group, folder, repository):
    settings = *QUIET, f"run.dir={folder}", "run.resume=auto", "model.engine=torch", f"model.factory={__name__}:cooling"
    for steps in (2, 3):
        hpctrain.fit(repository / "jobs/digits_cnn.toml", *settings, f"training.max_steps={steps}")
    group.barrier()
    resumes = json.loads((folder / "summary.json").read_text())["inexact_resumes"]
    assert resumes == [{"step": 2, "differences": ["model.heat"]}]


@pytest.mark.parametrize(("task", "is_lost"), [(Forgetful, True), (Careful, False)])
def test_the_entry_of_0_4_is_compared(fit, monkeypatch, task, is_lost):
    name = f"{task.__name__}.warmth"
    with monkeypatch.context() as patch:
        patch.setattr(TaskCheck, "state", lambda _: {"changed_attributes": {name: 61367}})  # the digest of 1
        fit(task(), 10)
    assert (name in fit(task(), 11)) == is_lost


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("task", "is_lost"), [(Noisy, True), (Careful, False)])
def test_the_last_stage_of_a_pipeline_is_compared_too(fit, task, is_lost):
    settings = "parallel.pipeline=2", "checkpoint.snapshot_seconds=0.001"
    fit(task(), 3, *settings)
    warnings = fit(task(), 4, *settings)
    assert (bool(warnings), "Noisy.noise" in warnings) == (is_lost, is_lost)


class Positions(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.cos = torch.zeros(0, 1)

    def forward(self, x):
        if x.shape[1] > len(self.cos):
            self.cos = torch.arange(x.shape[1]).cos()[:, None]
        return super().forward(x * self.cos[: x.shape[1]])


class Sequences(hpctrain.Task):
    def model(self):
        return Positions()

    def datasets(self):
        return [torch.full((2 if index < 2 else 5, 2), index / 8) for index in range(8)], None

    def collate(self, samples):
        return [torch.nn.utils.rnn.pad_sequence(samples, batch_first=True)]

    def loss(self, outputs, batch):
        return outputs.square().sum((1, 2))


def test_a_table_that_the_first_step_extends_again_gets_no_warning(fit):
    assert [fit(Sequences(), steps, "training.batch_size=8") for steps in (2, 3)] == ["", ""]
