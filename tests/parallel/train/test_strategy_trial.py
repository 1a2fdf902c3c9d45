"""The trial of `parallel.strategy=auto`, with a clock that only steps advance."""

from __future__ import annotations

import json
import random
import weakref

import numpy as np
import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.scripted_trial import ScriptedTrial
from support.trainers import trainer_of
from torch import nn

import hpctrain
from hpctrain.job.load import load_job

pytestmark = pytest.mark.mpi(min_size=2)
AUTO = ("parallel.strategy=auto", "parallel.trial_seconds=10000")
MLP = ("model.kind=mlp", "model.hidden=[12,12,12]", "model.dropout=0.1", "training.max_steps=2")


def built(world, folder, *settings):
    return trainer_of(load_job(None, [*MLP, "model.engine=numpy", *settings]), world, folder)


@pytest.mark.parametrize(
    ("seconds", "changes", "shard", "turns", "num_steps", "words"),
    [
        ((200, 100), {}, "optimizer", [0, 1], 10, "slower in the trial"),
        ((120, 100), {}, "optimizer", [0, 1, 1, 0], 20, "in a trial its step took"),
        ((102, 100), {}, "none", [0, 1, 1, 0], 20, "as fast in the trial"),
        ((120, 100), {"most_seconds": 1150}, "optimizer", [0, 1, 1], 11, "in a trial"),
        ((200, 100), {"most_seconds": 500}, "none", [0], 3, "longer than parallel.trial_seconds=500"),
        ((200, 100), {"most_seconds": 1e-9}, "none", [], 0, "because that takes about"),
        ((200, 100), {"free_bytes": 100}, "none", [], 0, "for that, and has 100 bytes"),
    ],
)
@pytest.mark.many_cases
def test_all_ranks_follow_the_slowest(world, folder, monkeypatch, seconds, changes, shard, turns, num_steps, words):
    script = ScriptedTrial(monkeypatch, "shard=optimizer", seconds, **changes)
    trainer = built(world, folder, *AUTO, "parallel.pipeline=1", "parallel.tensor=1")
    assert (trainer.parallel.shard, script.turns, script.num_steps) == (shard, turns, num_steps)
    assert words in "".join(trainer.notes)


@pytest.mark.most_ranks(2)
def test_a_stop_request_ends_it_and_a_setting_prevents_it(world, folder, monkeypatch):
    script = ScriptedTrial(
        monkeypatch, "shard=optimizer", is_stopped=lambda: world.group.rank == 1 and script.num_steps > 1
    )
    replicas = (*AUTO, "parallel.pipeline=1", "parallel.tensor=1")
    assert "the run was asked to stop" in "".join(built(world, folder, *replicas).notes)
    assert "trial" not in "".join(built(world, folder, *replicas, "parallel.trial_seconds=0").notes)
    assert script.num_steps == 2


def net():
    return nn.Sequential(
        nn.Flatten(), *(nn.Sequential(nn.Linear(64, 64), nn.Dropout(0.2)) for _ in range(3)), nn.Linear(64, 10)
    )


@pytest.mark.slow
@pytest.mark.most_ranks(3)
@pytest.mark.parametrize(
    ("rival", "settings"),
    [
        ("pipeline", "training.reproducible=true"),
        ("pipeline", "data.partition=range"),
        ("tensor", "model.engine=torch training.class_weights=[1,1,1,1,1,2,2,2,2,2] model.hidden=[300,300]"),
        ("domain", "model.kind=cnn model.channels=[4]"),
        ("shard=gradients", "model.engine=torch training.precision=bf16_mixed"),
        ("shard=parameters", f"model.engine=torch model.factory={__name__}:net"),
    ],
)
def test_a_job_has_the_same_bits_after_a_trial(world, folder, monkeypatch, rival, settings):
    script = ScriptedTrial(monkeypatch, rival, (100, 200))
    tried, plain = built(world, folder / "a", *AUTO, *settings.split()), built(world, folder / "b", *settings.split())
    assert (tried.fit(), plain.fit(), script.num_steps) == ("completed", "completed", 10)
    assert (tried.weights_sha256, tried.final) == (plain.weights_sha256, plain.final)


class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.generator = np.random.default_rng(0)

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.randn(64) + self.generator.random(), index % 10


class Drawing(hpctrain.Task, hpctrain.Callback):
    def __init__(self, record):
        self.record, self.calls = record, 0

    def model(self):
        return net()

    def datasets(self):
        return torch.utils.data.Subset(Noisy(), range(48)), None

    def loss(self, outputs, batch):
        self.calls += 1
        return nn.functional.cross_entropy(outputs, batch[1], reduction="none") * (1 + random.random())

    def callbacks(self):
        self.record("callbacks")
        return [self]

    def on_step(self, run, model, metrics):
        self.record((self.calls, random.random(), np.random.rand(), torch.rand(()).item()))


def fit(folder, *settings, kind=Drawing):
    events, quiet = [], ("run.curves=false", "run.progress=none", "training.batch_size=24", "training.epochs=1")
    return hpctrain.fit(kind(events.append), *quiet, f"run.dir={folder}", "run.resume=auto", *settings).summary, events


@pytest.mark.slow
@pytest.mark.most_ranks(3)
@pytest.mark.parametrize("rival", ["pipeline", "shard=parameters"])
def test_a_task_does_not_notice_a_trial(folder, monkeypatch, rival):
    script, models = ScriptedTrial(monkeypatch, rival, (100, 200)), weakref.WeakSet()

    class Counting(Drawing):
        def model(self):
            assert not models  # one at a time
            models.add((model := net())[-1])
            return model

    (tried, events), (plain, expected) = fit(folder / "tried", *AUTO, kind=Counting), fit(folder / "plain")
    assert (tried["weights_sha256"], events, script.num_steps) == (plain["weights_sha256"], expected, 10)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
def test_a_continued_run_keeps_the_winner(folder, monkeypatch):
    script = ScriptedTrial(monkeypatch, "shard=optimizer")
    assert fit(folder, *AUTO)[0]["trial_step_seconds"] == {"all_reduce": 200, "all_reduce shard=optimizer": 100}
    assert fit(folder, "training.epochs=2")[0]["steps"] == 4
    assert (json.loads((folder / "job.json").read_text())["parallel"]["shard"], script.num_steps) == ("optimizer", 10)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
def test_a_model_that_the_user_keeps_gets_no_trial(folder, monkeypatch):
    script, body = ScriptedTrial(monkeypatch, "shard=optimizer"), net()

    class Keeping(Drawing):
        def model(self):
            return nn.Sequential(body, nn.Linear(10, 10))

    assert "trial_step_seconds" not in fit(folder, *AUTO, kind=Keeping)[0]
    assert (script.turns, script.num_steps) == ([0], 0)
