"""Several forward passes in flight: each backward pass goes by what its own has seen, whichever comes first."""

from __future__ import annotations

from itertools import permutations

import numpy as np
import pytest

from hpctrain.data.batch import Batch
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn, build_torch
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine

MODELS = {
    "cnn": Model(kind="cnn", channels=[3, 4], hidden=[9], dropout=0.3),
    "transformer": Model(kind="transformer", layers=2, width=8, heads=2, dropout=0.3),
}
SIZES = (3, 1, 4)  # of micro-batches


def make_engine(library: str, kind: str) -> Engine:
    sizes = {"input_shape": (8,) if kind == "transformer" else (8, 8), "num_outputs": 5, "seed": 1, "dtype": "float32"}
    optimizer = Optimizer(name="sgd")
    if library == "numpy":
        layers = build_nn(MODELS[kind], np, **sizes)
        return NnEngine(
            layers, build_optimizer(optimizer, layers.named_parameters()), np, loss=nn_loss.LOSSES["cross_entropy"]
        )
    module = build_torch(MODELS[kind], **sizes)
    if library == "torch, activations computed again":
        recompute_activations(module)
    stepper = build_torch_optimizer(optimizer, module.parameters())
    return TorchEngine(module, stepper, loss=torch_loss.LOSSES["cross_entropy"])


def micro_batches(kind: str, number: int) -> list[Batch]:
    random = np.random.default_rng(0)
    batches = []
    for index, size in enumerate(SIZES[:number]):
        ids = np.arange(10 * index, 10 * index + size)
        if kind == "transformer":
            inputs, targets = random.integers(0, 5, (2, size, 8))
        else:
            inputs, targets = random.normal(size=(size, 8, 8)).astype("float32"), random.integers(0, 5, size)
        batches.append(Batch(inputs, targets, ids, sum(SIZES), 2, 0))
    return batches


def gradients(engine: Engine) -> dict[str, bytes]:
    """In bits."""
    named = dict(engine.model.named_parameters())
    arrays = {name: its.gradient if hasattr(its, "gradient") else its.grad.numpy() for name, its in named.items()}
    assert all(np.any(array) for array in arrays.values())
    return {name: array.tobytes() for name, array in arrays.items()}


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("kind", list(MODELS))
@pytest.mark.parametrize("library", ["numpy", "torch", "torch, activations computed again"])
@pytest.mark.parametrize("number", [2, 3])
def test_backward_passes_may_come_in_any_order(library: str, kind: str, number: int) -> None:
    batches = micro_batches(kind, number)
    for order in permutations(range(number)):
        one_by_one = make_engine(library, kind)
        expected = {}
        for index in order:
            its = one_by_one.forward(batches[index])
            expected[index] = [float(total) for total in one_by_one.loss(its)]
            one_by_one.backward(its, 0.5)
        engine = make_engine(library, kind)
        passes = [engine.forward(batch) for batch in batches]
        assert {index: [float(total) for total in engine.loss(its)] for index, its in enumerate(passes)} == expected
        for index in order:
            engine.backward(passes[index], 0.5)
        assert gradients(engine) == gradients(one_by_one)
