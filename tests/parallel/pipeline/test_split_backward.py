"""Backward passes in halves: ranks share gradients when the second halves are done, and never half of one."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain import Group
from hpctrain.data.batch import Batch
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn, build_torch
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine

MODELS = {
    "cnn": (Model(kind="cnn", channels=[3, 4], hidden=[9], dropout=0.3), (6, 5)),
    "transformer": (Model(kind="transformer", layers=1, width=8, heads=2, dropout=0.3), (6,)),
}
NUM_PASSES = 3
SGD = Optimizer(name="sgd")  # others make steps of 1 of gradients that are 0 but for rounding, as those of key biases


def make_engine(library: str, kind: str) -> Engine:
    settings, shape = MODELS[kind]
    sizes: dict[str, Any] = {"input_shape": shape, "num_outputs": 5, "seed": 0, "dtype": "float64"}
    if library == "numpy":
        layers = build_nn(settings, np, **sizes)
        return NnEngine(
            layers, build_optimizer(SGD, layers.named_parameters()), np, loss=nn_loss.LOSSES["cross_entropy"]
        )
    module = build_torch(settings, **sizes)
    return TorchEngine(module, build_torch_optimizer(SGD, module.parameters()), loss=torch_loss.LOSSES["cross_entropy"])


def draw_batch(kind: str, step: int, rank: int, number: int) -> Batch:
    random, (_, shape) = np.random.default_rng((step, rank, number)), MODELS[kind]
    ids = np.arange(4) + 10 * number + 100 * rank
    if kind == "transformer":
        return Batch(*random.integers(0, 5, (2, 4, *shape)), ids, 1, step, 0)
    return Batch(random.standard_normal((4, *shape)), random.integers(0, 5, 4), ids, 1, step, 0)


def train(engine: Engine, batches: list[Batch], is_split: bool) -> None:
    """One step."""
    engine.zero_grad()
    passes = [engine.forward(batch) for batch in batches]
    for its in passes:
        engine.loss(its)
    for its in passes:
        (engine.backward_input if is_split else engine.backward)(its, 0.1)
    for index in (2, 0, 1) if is_split else ():
        engine.backward_weight(passes[index])
    engine.step(0.1)


def weights(engine: Engine) -> np.ndarray:
    named = engine.model.named_parameters()
    return np.concatenate([np.ravel(its.value if hasattr(its, "value") else its.detach().numpy()) for _, its in named])


@pytest.mark.many_cases
@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize(
    ("library", "shard"),
    [("numpy", "none"), ("numpy", "gradients"), ("torch", "none"), ("torch", "gradients"), ("torch", "parameters")],
)
def test_steps_are_those_of_whole_passes(apart: Group, library: str, shard: str, kind: str) -> None:
    found = []
    for is_split in (False, True):
        engine = make_engine(library, kind)
        options = {"shard": shard, "read_gradients": False, "accumulate_batches": NUM_PASSES}
        hpctrain.distribute(engine.model, engine.optimizer, group=apart, **options)
        if is_split:
            engine.prepare_backward(2, in_halves=True)
        for step in range(3):
            train(engine, [draw_batch(kind, step, apart.rank, number) for number in range(NUM_PASSES)], is_split)
        with hpctrain.consensus(engine.model):
            found.append(weights(engine))
    assert np.isfinite(found[0]).all()
    np.testing.assert_allclose(found[1], found[0], rtol=1e-12, atol=1e-14)


def test_the_smallest_weights_get_the_gradients_of_all_passes(apart: Group) -> None:
    """Also where layers add them up themselves, and ranks keep none between passes."""
    found = []
    for shard in ("none", "gradients"):
        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Linear(6, 6, bias=False), torch.nn.Linear(6, 5, bias=False)).double()
        engine = TorchEngine(module, torch.optim.SGD(module.parameters()), loss=torch_loss.LOSSES["cross_entropy"])
        options = {"shard": shard, "read_gradients": False, "accumulate_batches": NUM_PASSES}
        hpctrain.distribute(module, engine.optimizer, group=apart, **options)
        engine.prepare_backward(NUM_PASSES, in_halves=True)
        for number in range(NUM_PASSES):
            random = np.random.default_rng((apart.rank, number))
            batch = Batch(random.standard_normal((4, 6)), random.integers(0, 5, 4), np.arange(4), 1, 0, 0)
            its = engine.forward(batch)
            engine.loss(its)
            engine.backward(its, 0.1, is_last=number == NUM_PASSES - 1)
        engine.step(0.1)
        with hpctrain.consensus(module):
            found.append(weights(engine))
    np.testing.assert_allclose(found[1], found[0], rtol=1e-12, atol=1e-14)
