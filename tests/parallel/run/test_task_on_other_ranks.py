"""A resume on other ranks keeps the learning rate and the loss scale, and says what it drops."""

from __future__ import annotations

import json

import pytest
import torch
from support.run_files import metric_lines
from support.trainers import trainer_of

import hpctrain
from hpctrain.checkpoint.reader import read
from hpctrain.job.load import load_job
from hpctrain.train.resume import resume
from hpctrain.train.trainer import Trainer

pytestmark = pytest.mark.mpi(min_size=2)

QUIET = ("run.curves=false", "run.progress=none", "run.log_every=1", "run.resume=auto", "training.batch_size=8")
RATE = ("optimizer.lr=0.01", "schedule.name=constant", "schedule.warmup_steps=0")


class Line(hpctrain.Task):
    def model(self):
        return torch.nn.Linear(2, 1)

    def datasets(self):
        return torch.utils.data.TensorDataset(torch.ones(16, 2), torch.full((16, 1), 50.0)), None

    def loss(self, outputs, batch):
        return (outputs.float() - batch[1]).square().mean(1)


def fit(folder, steps, *settings):
    hpctrain.fit(Line(), *QUIET, *RATE, f"run.dir={folder}", f"training.max_steps={steps}", *settings)


def rates(folder):
    return [line["learning_rate"] for line in metric_lines(folder) if "learning_rate" in line]


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


def notes(folder):
    return " ".join(note["text"] for note in summary(folder)["notes"])


@pytest.mark.parametrize("stores_factor", [True, False])
def test_a_task_keeps_its_scaled_rate(group, on_ranks, folder, monkeypatch, stores_factor):
    with monkeypatch.context() as patch:
        if not stores_factor:  # as releases up to 0.6.0
            state = Trainer.checkpoint_state

            def without_factor(trainer, **options):
                return {key: value for key, value in state(trainer, **options).items() if key != "replicas_of_rate"}

            patch.setattr(Trainer, "checkpoint_state", without_factor)
        fit(folder, 1, "schedule.scale_lr=linear")
    for _ in on_ranks(1):
        fit(folder, 2)
        assert f"keeps the learning rate of the earlier {group.size} replicas" in notes(folder)
        fit(folder, 3)  # from a checkpoint of one rank
        assert rates(folder) == pytest.approx([0.01 * group.size] * 3)


def test_a_scaling_that_begins_at_a_resume_counts_the_present_ranks(group, on_ranks, folder):
    for _ in on_ranks(1):
        fit(folder, 1)
    fit(folder, 2, "schedule.scale_lr=linear")
    for _ in on_ranks(1):
        assert rates(folder) == pytest.approx([0.01, 0.01 * group.size])


def test_a_job_keeps_its_scaled_rate(world, on_ranks, folder):
    job = load_job(None, ["model.engine=numpy", "training.max_steps=1", "schedule.scale_lr=linear", *RATE])
    trainer_of(job, world, folder).fit()
    for part in on_ranks(1):
        checkpoint = read(folder / "checkpoints/step-00000001", part.comm)
        trainer = trainer_of(job, part, folder / "resumed", checkpoint)
        resume(trainer, checkpoint)
        assert trainer.learning_rate(1, 2) == pytest.approx(0.01 * world.group.size)


def test_the_loss_scale_goes_on(on_ranks, folder):
    fit(folder, 3, "training.precision=fp16_mixed")
    for _ in on_ranks(1):
        assert summary(folder)["loss_scale"] == 2**13  # each of these steps overflows
        fit(folder, 4)
        assert summary(folder)["loss_scale"] == 2**12
        assert "single ranks" not in notes(folder)


def test_compression_drops_only_its_errors(on_ranks, folder):
    fit(folder, 2, "parallel.compression=int8")
    for _ in on_ranks(1):
        fit(folder, 3)
        assert "with the weights and the optimizer's state, but compression errors of zero" in notes(folder)
