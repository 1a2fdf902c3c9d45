"""Ranks that share out the rows of images train as one process does."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module
from itertools import cycle
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.short_run import train as train_job

from hpctrain import Group
from hpctrain.arrays.library import on_host
from hpctrain.arrays.parts import read_part
from hpctrain.assembly.axes import ModelAxes, domain_axis
from hpctrain.assembly.parallelize import split_model
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.job.load import load_parallel
from hpctrain.job.settings import Model, Optimizer, Parallel
from hpctrain.launch.world import World
from hpctrain.layout.blocks import block
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.models.build import built_in_model
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.parallel.partial_state import PartsByName
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

SHAPE = 2, 37, 8
"""Of an image: cells of 4 rows for 9 ranks, and one row that the pools drop."""
FIELDS = 2, 36, 8
"""Of one that is also the target."""
MODELS = {
    "3 by 3": Model(kind="cnn", channels=[3, 4], hidden=[5], dropout=0.2, norm="image"),
    "5 by 5": Model(kind="cnn", channels=[3, 2], kernel_size=5, hidden=[]),
    "1 by 1": Model(kind="cnn", channels=[3], kernel_size=1, hidden=[]),
    "unet": Model(kind="unet", channels=[3, 2, 4], norm="image"),
}
STEPS, SAMPLES, LAST = 3, 7, 1
"""The last batch has one sample: some replicas have none, and of it some ranks no outputs."""


def make_engine(library: str, model: Model, axes: Any = None) -> Any:
    """An engine, and the blocks that its model is of."""
    sizes: dict[str, Any] = {"input_shape": SHAPE, "num_outputs": 3, "seed": 3, "dtype": "float64"}
    loss = "cross_entropy"
    if model.kind == "unet":
        sizes |= {"input_shape": FIELDS, "num_outputs": prod(FIELDS)}
        loss = "mse"
    split = ModelAxes()
    if axes:
        tensor = axes["tensor"]
        split = ModelAxes(domain_axis(axes["domain"]), TensorAxis(tensor.rank, tensor.size, tensor.all_reduce))
    settings = Optimizer(name="momentum", lr=0.1)
    if library == "torch":
        blocks = split_model(built_in_model(model, **sizes), split)
        stage = blocks.build()
        torch_optimizer = build_torch_optimizer(settings, stage.model.parameters())
        return TorchEngine(stage.model, torch_optimizer, loss=torch_loss.LOSSES[loss], domain=stage.domain), blocks
    xp = import_module(library)
    blocks = split_model(built_in_model(model, xp, **sizes), split)
    stage = blocks.build()
    optimizer = build_optimizer(settings, stage.model.named_parameters())
    return NnEngine(stage.model, optimizer, xp, loss=nn_loss.LOSSES[loss], domain=stage.domain), blocks


def batch_of(step: int, number: int) -> Batch:
    """A global batch."""
    random = np.random.default_rng(step)
    inputs, targets = random.normal(size=(number, *SHAPE)), random.integers(0, 3, number)
    return Batch(inputs, targets, np.arange(number), number, 0, step)


def fields(number: int) -> Batch:
    """The same, of a regression."""
    inputs, targets = np.random.default_rng(0).normal(size=(2, number, *FIELDS))
    return Batch(inputs, targets.reshape(number, -1), np.arange(number), number, 0, 0)


def gradients_of(engine: Any, batch: Batch) -> tuple[float, dict[str, np.ndarray]]:
    """The summed loss, and the gradient of each parameter."""
    engine.zero_grad()
    its = engine.forward(batch)
    loss, *_ = engine.loss(its)
    engine.backward(its, 1.0)
    named = engine.model.named_parameters()
    return float(loss), {name: on_host(getattr(its, "grad", getattr(its, "gradient", None))) for name, its in named}


@pytest.mark.parametrize("library", ["torch", "numpy", "cupy"])
@pytest.mark.parametrize("name", MODELS)
def test_gradients_add_up_to_those_of_whole_images(group: Group, library: str, name: str) -> None:
    """CuPy is the stand-in."""
    batch = fields(SAMPLES) if name == "unet" else batch_of(0, SAMPLES)
    serial, _ = make_engine(library, MODELS[name])
    loss, expected = gradients_of(serial, batch)
    engine, blocks = make_engine(library, MODELS[name], {"domain": group, "tensor": group.alone()})
    inputs, targets = blocks.domain.cut(batch.inputs, batch.targets)
    assert inputs.shape[2] <= SHAPE[1] // group.size + 4
    found_loss, found = gradients_of(engine, Batch(inputs, targets, batch.ids, SAMPLES, 0, 0))
    np.testing.assert_allclose(group.all_reduce(np.array([found_loss]), Op.SUM), loss, rtol=1e-12)
    assert found.keys() == expected.keys()
    for key, array in found.items():
        total = group.all_reduce(array.copy(), Op.SUM)
        np.testing.assert_allclose(total, expected[key], rtol=1e-12, atol=1e-12, err_msg=key)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["torch", "numpy", "cupy"])
def test_ranks_share_out_the_channels_of_each_slab(group: Group, library: str) -> None:
    num_slabs = 1 if group.size % 2 else group.size // 2
    batch = fields(SAMPLES)
    loss, expected = gradients_of(make_engine(library, MODELS["unet"])[0], batch)
    settings = load_parallel({"tensor": group.size // num_slabs, "domain": num_slabs})
    axes = Plan.axes_of(Plan.fit(settings, group.size), group)
    engine, blocks = make_engine(library, MODELS["unet"], axes)
    inputs, targets = blocks.domain.cut(batch.inputs, batch.targets)
    found_loss, found = gradients_of(engine, Batch(inputs, targets, batch.ids, SAMPLES, 0, 0))
    np.testing.assert_allclose(axes["domain"].all_reduce(np.array([found_loss]), Op.SUM), loss, rtol=1e-12)
    assert len(blocks.parts) > len(found) / 3  # others have too few channels
    for key, array in found.items():
        total = axes["domain"].all_reduce(array.copy(), Op.SUM)
        part = read_part(expected[key].__getitem__, blocks.parts[key]) if key in blocks.parts else expected[key]
        np.testing.assert_allclose(total, part, rtol=1e-11, atol=1e-12, err_msg=key)


def train(group: Group, library: str, settings: Parallel) -> tuple[list[float], dict[str, np.ndarray], PartsByName]:
    """Some steps of clipped gradients with momentum: the losses, and the weights that this rank has."""
    axes = Plan.axes_of(Plan.fit(settings, group.size), group)
    engine, blocks = make_engine(library, MODELS["3 by 3"], axes)
    plan = Plan.build(group, engine.model, engine.optimizer, settings, axes=axes, parts=blocks.parts, bucket_bytes=500)
    synchronizer = Synchronizer(
        plan, engine.model, engine.optimizer, read_gradients=False, clip_norm=0.5, warn=print, division=ModelDivision
    )
    timer, losses = StepTimer(group.traffic), []
    for step in range(STEPS):
        whole = batch_of(step, LAST if step == STEPS - 1 else SAMPLES)
        mine = block(len(whole), plan.num_replicas, axes["data"].rank // axes["domain"].size)
        inputs, targets = blocks.domain.cut(whole.inputs[mine], whole.targets[mine])
        batch = Batch(inputs, targets, whole.ids[mine], len(whole), 0, step)
        sums = JobStep(engine, synchronizer, timer).run(batch, 0.1, Votes()).sums
        assert sums.samples == len(whole)
        losses.append(sums.means()["loss"])
    with synchronizer.state.consensus():
        weights = {name: on_host(getattr(its, "value", its)).copy() for name, its in engine.model.named_parameters()}
        synchronizer.state.weights_sha256()  # raises where ranks hold other bits of the same weights
    plan.close()
    return losses, weights, plan.parts


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("library", "settings"),
    [
        ("torch", {}),
        ("numpy", {}),
        ("torch", {"gradient_sync": "replicated"}),
        ("numpy", {"shard": "optimizer"}),
        ("torch", {"shard": "gradients"}),
        ("torch", {"shard": "parameters"}),
    ],
    ids=str,
)
def test_images_in_slabs_train_as_whole_ones(group: Group, library: str, settings: dict[str, Any]) -> None:
    losses, weights, _ = train(Group(Solo()), library, load_parallel({}))
    others = settings.get("tensor", 1)
    sizes = (size for size in range(2, group.size + 1) if group.size % (size * others) == 0)
    for size, order in zip(sizes, cycle((["data", "domain"], ["domain", "data"]))):
        found_losses, found, parts = train(group, library, load_parallel({"domain": size, "order": order, **settings}))
        np.testing.assert_allclose(found_losses, losses, rtol=1e-11)
        for name, array in found.items():
            expected = read_part(weights[name].__getitem__, parts[name]) if name in parts else weights[name]
            np.testing.assert_allclose(array, expected, rtol=1e-10, atol=1e-12, err_msg=name)


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
def test_stages_hand_on_rows(world: World, tmp_path: Path) -> None:
    job = ("model.kind=unet", "model.channels=[3,2]", "model.norm=image", "data.source=burgers", "data.grid=[16,16]")
    expected = train_job(replace(world, group=world.group.alone()), tmp_path / "alone", *job)
    settings = ("parallel.domain=2", "parallel.pipeline=2", "parallel.cut=[7]")
    assert train_job(world, tmp_path / "stages", *job, *settings) == pytest.approx(expected, rel=1e-12)


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy"])
def test_ranks_also_share_out_the_layers_behind(group: Group, library: str) -> None:
    test_images_in_slabs_train_as_whole_ones(group, library, {"tensor": 2})
