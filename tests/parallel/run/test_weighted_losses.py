"""Binary cross-entropy and class weights in jobs: the steps of torch on the global batch, on every mesh."""

from __future__ import annotations

import re

import numpy as np
import pytest
import torch
from torch.nn import functional

import hpctrain
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.data.order import epoch_order
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

RANDOM = np.random.default_rng(0)
INPUTS, CLASSES, LABELS = RANDOM.normal(size=(14, 5)), np.arange(14) % 4, RANDOM.integers(0, 2, (14, 3))
COMMON = "run.curves=false", "run.progress=none", "training.dtype=float64", "run.resume=auto", "optimizer.name=sgd"
COMMON += (
    "optimizer.lr=0.5",
    "optimizer.weight_decay=0",
    "schedule.name=constant",
    "schedule.warmup_steps=0",
    "training.batch_size=6",
)
MESHES = ["parallel.shard=parameters", "parallel.tensor=2", "parallel.pipeline=2", "training.reproducible=true"]


def job(world, folder, *settings):
    settings = [
        setting for setting in settings if world.group.size % 2 == 0 or not re.fullmatch(r"parallel.*=2", setting)
    ]
    loaded = load_continued(None, [*COMMON, f"run.dir={folder}", *settings], world.group.size, by_mpi=True)
    world.comm.idle_barrier()
    run_job(run := run_of(loaded.job, world), loaded)
    return run.summary["final"]


def table(world, folder, targets):
    if world.group.rank == 0:
        np.savez(folder / "data.npz", x=INPUTS, y=targets)
    world.comm.idle_barrier()
    paths = f"data.path={folder / 'data.npz'}", f"data.test_path={folder / 'data.npz'}"
    return *paths, "data.source=npy", "data.normalize=none", "model.kind=mlp", "model.hidden=[8]", "model.dropout=0"


def weights(folder, step):
    checkpoint = Checkpoint(Folder(folder / "checkpoints"), f"step-{step:08d}")
    return [torch.from_numpy(checkpoint.read(f"model/{name}")) for name in sorted(checkpoint.names("model"))]


@pytest.mark.many_cases
@pytest.mark.parametrize("engine", ["numpy", "torch"])
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("is_binary", [False, True])
def test_steps_and_figures_are_those_of_torch(world, folder, engine, mesh, is_binary):
    factors = torch.tensor([3.0, 0.5, 1.0, 0.0][: 4 - is_binary], dtype=torch.float64)
    inputs, targets = torch.from_numpy(INPUTS), torch.from_numpy(LABELS * 1.0 if is_binary else CLASSES)
    kind = "training.loss=binary_cross_entropy" if is_binary else "training.label_smoothing=0.1"
    settings = *table(world, folder, LABELS if is_binary else CLASSES), f"model.engine={engine}", mesh, kind
    job(world, folder / "run", *settings, f"training.class_weights={factors.tolist()}", "training.max_steps=1")
    final = job(world, folder / "run", "training.max_steps=3")

    def loss(ids):
        outputs = functional.linear(functional.linear(inputs[ids], plain[1], plain[0]).relu(), plain[3], plain[2])
        if is_binary:
            return functional.binary_cross_entropy_with_logits(outputs, targets[ids], pos_weight=factors)
        return functional.cross_entropy(outputs, targets[ids], factors, label_smoothing=0.1)

    plain = [tensor.requires_grad_() for tensor in weights(folder / "run", 1)]
    optimizer = torch.optim.SGD(plain, 0.5)
    for ids in torch.from_numpy(epoch_order(14, 0, 0)).split(6)[1:]:
        optimizer.zero_grad()
        loss(ids).backward()
        optimizer.step()
    torch.testing.assert_close(weights(folder / "run", 3), plain, rtol=0, atol=1e-12)
    assert final["test_loss"] == pytest.approx(loss(slice(None)).item(), rel=1e-12)
    if is_binary:
        model = hpctrain.load_model(folder / "run")
        np.testing.assert_allclose(model.predict(INPUTS), torch.from_numpy(model.outputs(INPUTS)).sigmoid())


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("engine", ["numpy", "torch"])
@pytest.mark.parametrize("mesh", ["parallel.tensor=2", "parallel.domain=2"])
def test_split_classes_and_positions_are_weighted_as_on_one_rank(world, on_ranks, folder, engine, mesh):
    (folder / f"{world.group.rank}.txt").write_text(
        "".join(f"{number} squared is {number**2}. " for number in range(40))
    )
    world.comm.idle_barrier()
    settings = "data.source=text", f"data.path={folder / '0.txt'}", "data.context=8", "model.kind=transformer"
    settings += "model.width=8", "model.layers=1", f"model.engine={engine}", "training.label_smoothing=0.1"
    settings += "model.heads=2", "training.max_steps=3", f"training.class_weights={(np.arange(256) % 5).tolist()}"
    found = job(world, folder / "parts", *settings, mesh)
    for one in on_ranks(1):
        assert found == pytest.approx(job(one, folder / "whole", *settings), rel=1e-10)


@pytest.mark.most_ranks(1)
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("training.class_weights=[1, 3]", "has 2 numbers, but needs one, not all 0, for each of the 4 classes"),
        ("training.loss=binary_cross_entropy", "but a target is [23]: it needs 0 and 1"),
    ],
)
def test_what_does_not_fit_the_targets_is_refused(world, folder, setting, message):
    with pytest.raises(hpctrain.InputError, match=message):
        job(world, folder / "run", *table(world, folder, CLASSES), "model.engine=numpy", setting)
