"""`model.sync_batch_norm`: a job with BatchNorm equals one process, or says why it cannot."""

from __future__ import annotations

import copy
import pickle
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.saved_state import SavedState
from support.trainers import trainer_of
from test_trainer import make, run
from torch import nn

import hpctrain
from hpctrain.errors import ModelError, SettingsError
from hpctrain.services.recording.torch_control import ControlPatches
from hpctrain.train.summary import run_info

JOB = ["model.engine=torch", "training.dtype=float64", "training.max_steps=3", "optimizer.name=sgd"]
JOB += ["data.test_fraction=0.01"]
RANK = {"own": 0}
on_several = pytest.mark.mpi(min_size=2)


def factory(name):
    return f"model.factory=test_sync_batch_norm_in_jobs:{name}"


def plain(norm=nn.BatchNorm1d):
    images = [nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2, momentum=None, affine=False), nn.Flatten()]
    return nn.Sequential(*images, nn.Linear(72, 6), norm(6), nn.Tanh(), nn.Linear(6, 10))


def converted():
    return nn.SyncBatchNorm.convert_sync_batchnorm(plain())


class WithActivation(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).relu()


def with_activation():
    return plain(WithActivation)


def frozen():
    model = with_activation()
    model[1].eval(), model[4].eval()
    return model


def rows():
    return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


class Branches(nn.Module):
    """Rank 0 skips one of three blocks, or computes it and discards the result."""

    def __init__(self, block: int = 0, discards: bool = False):
        super().__init__()
        self.block, self.discards = block, discards
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(64, n), nn.BatchNorm1d(n), nn.Linear(n, 64)) for n in (3, 4, 5)
        )
        self.head = nn.Linear(64, 10)

    def forward(self, x):
        x = x.flatten(1)
        for number, block in enumerate(self.blocks):
            if number != self.block or RANK["own"]:
                x = x + block(x)
            elif self.discards:
                block(x)
        return self.head(x)


def header_of(trainer):
    return run_info(trainer, ()).batch_norm


@on_several
@pytest.mark.parametrize(
    "settings",
    [
        (factory("converted"), "training.batch_size=3"),
        (factory("plain"), "training.batch_size=3"),
        (factory("plain"), "training.batch_size=7", "parallel.shard=parameters"),
        (factory("plain"), "training.batch_size=7", "parallel.strategy=central"),
        (factory("plain"), "training.batch_size=8", "parallel.domain=2"),
        (factory("plain"), "training.batch_size=160", "model.sync_batch_norm=true"),
        (factory("plain"), "training.batch_size=160", "data.partition=range"),
    ],
    ids=lambda settings: " ".join(settings).rpartition(":")[2],
)
def test_weights_and_statistics_are_those_of_one_process(world, repository, tmp_path, settings):
    if world.group.size % 2 and "parallel.domain=2" in settings:
        settings = settings[:-1]
    job, alone = [*JOB, *settings], replace(world, group=world.group.alone())
    of_one = [setting for setting in job if not setting.startswith("parallel.")]
    expected = SavedState.of(alone.group, run(alone, repository, tmp_path, *of_one)[0].synchronizer).values
    found = SavedState.of(world.group, run(world, repository, tmp_path, *job)[0].synchronizer).values
    assert found.keys() == expected.keys()
    for name, values in found.items():
        np.testing.assert_allclose(values, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


@on_several
@pytest.mark.parametrize(
    ("settings", "header"),
    [
        ((factory("plain"), "training.batch_per_rank=31"), "synchronised"),
        ((factory("plain"), "training.batch_per_rank=32"), "each rank uses its own samples, 32 samples at a time"),
        ((factory("plain"), "training.batch_per_rank=2", "model.sync_batch_norm=false"), "each rank"),
        ((factory("plain"), "training.batch_per_rank=16", "training.accumulate=2"), "each rank"),
        ((factory("plain"), "training.batch_per_rank=8", "parallel.strategy=local_sgd"), "each rank"),
        ((factory("with_activation"), "training.batch_per_rank=8"), "each rank"),
        ((factory("frozen"), "training.batch_per_rank=2", "training.accumulate=2"), ""),
    ],
)
def test_the_header_says_what_is_chosen(world, repository, tmp_path, settings, header):
    found = header_of(run(world, repository, tmp_path, *JOB, *settings)[0])
    assert found.startswith(header) if header else not found


@on_several
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ((factory("plain"), "training.accumulate=2"), r"only 3 samples.*training.accumulate.*sync_batch_norm=false"),
        ((factory("plain"), "parallel.strategy=local_sgd"), r"strategy is local_sgd.*sync_batch_norm=false"),
        ((factory("with_activation"),), r'"4" \(WithActivation\) has a forward of its own.*sync_batch_norm=false'),
        ((factory("with_activation"), "model.sync_batch_norm=true"), "sync_batch_norm=true is not possible"),
    ],
)
def test_few_samples_that_cannot_be_shared_are_refused(world, repository, tmp_path, settings, message):
    with pytest.raises(SettingsError, match=message):
        make(world, repository, tmp_path, *JOB, "training.batch_per_rank=6", *settings)


def test_one_replica_is_never_refused(world, repository, tmp_path):
    alone = replace(world, group=world.group.alone())
    settings = factory("with_activation"), "training.batch_size=4", "training.accumulate=2"
    assert not header_of(run(alone, repository, tmp_path, *JOB, *settings)[0])


@on_several
@pytest.mark.parametrize("is_sorted", [True, False])
def test_only_sorted_ranges_that_cannot_be_shared_are_refused(world, repository, tmp_path, is_sorted):
    generator = np.random.default_rng(0)
    labels = generator.integers(2, size=2000)
    path = world.ranks.once(lambda: tmp_path / "rows.npz")
    inputs = generator.normal(size=(2000, 2)).astype("f4")
    world.ranks.once(lambda: np.savez(path, x=inputs, y=np.sort(labels) if is_sorted else labels))
    settings = [*JOB, factory("rows"), "data.source=npy", f"data.path={path}", "data.partition=range"]
    settings += ["training.batch_per_rank=64", "training.accumulate=2"]
    if is_sorted:
        with pytest.raises(SettingsError, match=r"sorted by class.*sync_batch_norm=false"):
            make(world, repository, tmp_path, *settings)
    else:
        assert header_of(run(world, repository, tmp_path, *settings)[0]).startswith("each rank")


@on_several
@pytest.mark.parametrize("shard", ["none", "optimizer", "gradients"])
@pytest.mark.parametrize(("block", "discards"), [(0, False), (1, False), (2, False), (0, True), (2, True)])
def test_a_layer_that_one_rank_skips_does_not_hang(world, repository, tmp_path, monkeypatch, block, discards, shard):
    monkeypatch.setitem(RANK, "own", world.group.rank)
    options = f"model.options={{block={block}, discards={str(discards).lower()}}}"
    settings = factory("Branches"), options, "training.batch_per_rank=4", f"parallel.shard={shard}"
    trainer, records = run(
        world, repository, tmp_path, *JOB, *settings, "comm.bucket_bytes=1024", "comm.verify_every=1"
    )
    assert header_of(trainer).startswith("synchronised")
    assert np.isfinite([record.loss for record in records.steps]).all()
    assert trainer.step == 3


@on_several
def test_layers_keep_their_classes_and_one_rank_can_call_the_model(world, repository, tmp_path):
    model = make(world, repository, tmp_path, *JOB, factory("plain"), "training.batch_size=4")[0].engine.module
    assert type(model[4]) is nn.BatchNorm1d
    if world.group.rank == 0:
        inputs = torch.randn(5, 6, dtype=torch.float64).to(model[4].weight.device)
        expected = nn.functional.batch_norm(inputs, None, None, training=True)
        for layer in (model[4], copy.deepcopy(model[4]), pickle.loads(pickle.dumps(model[4]))):
            torch.testing.assert_close(layer(inputs), expected)
        assert b"hpctrain" not in pickle.dumps(copy.deepcopy(model[4]).forward)


def test_the_control_of_a_rehearsal_turns_synchronised_layers_off_too(world, repository, tmp_path):
    with closing(ControlPatches(lambda: False)) as control:
        trainer = run(world, repository, tmp_path, *JOB, factory("plain"), "training.batch_size=8")[0]
    assert "BatchNorm" in control.turned_off
    assert not trainer.engine.module[4].running_mean.any()


class Freezing(hpctrain.Task, hpctrain.Callback):
    def __init__(self, freezes: bool = False, num_samples: int = 40):
        self.freezes, self.num_samples = freezes, num_samples

    def datasets(self):
        return [*zip(torch.randn(self.num_samples, 2), torch.arange(self.num_samples) % 2, strict=True)], None

    def model(self):
        return rows()

    def loss(self, outputs, batch):
        return nn.functional.cross_entropy(outputs, batch[1], reduction="none")

    def callbacks(self):
        return [self]

    def on_start(self, run, model):
        model[1].train(not self.freezes)


def run_task(world, folder, options, *settings):
    words = ["task.factory=test_sync_batch_norm_in_jobs:Freezing", f"task.options={options}", "training.epochs=1"]
    trainer = trainer_of(hpctrain.load_job(None, [*words, *settings]), world, folder)
    trainer.fit()
    return trainer


@on_several
def test_a_callback_may_freeze_the_statistics_of_few_samples(world, tmp_path):
    settings = "training.batch_per_rank=4", "training.accumulate=2"
    assert run_task(world, tmp_path, "{freezes=true}", *settings).step
    with pytest.raises(SettingsError, match="only 2 samples"):
        run_task(world, tmp_path, "{freezes=false}", *settings)


@on_several
def test_a_last_batch_of_one_sample_for_each_rank_is_synchronised(world, tmp_path):
    trainer = run_task(world, tmp_path, f"{{num_samples={33 * world.group.size}}}", "training.batch_per_rank=32")
    assert (trainer.step, header_of(trainer)[:12]) == (2, "synchronised")


def test_micro_batches_of_a_converted_model_are_refused(world, repository, tmp_path):
    with pytest.raises(ModelError, match=r'"1" \(SyncBatchNorm\) needs all samples .* training.accumulate=1'):
        run(world, repository, tmp_path, *JOB, factory("converted"), "training.accumulate=2")
