"""A model whose chunks are computed one by one has the losses and the gradients of the whole."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain.data.batch import Batch
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import built_in_model
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine

MODELS = {
    "cnn": (Model(kind="cnn", channels=[3, 4], hidden=[9]), [0, 1, 4, 8]),
    "mlp": (Model(kind="mlp", hidden=[9, 7]), [0, 1, 3, 6]),
    "transformer": (Model(kind="transformer", layers=2, width=8, heads=2), [0, 2, 3, 8]),
    "tied transformer": (Model(kind="transformer", layers=2, width=8, heads=2, tied=True), [0, 2, 3, 8]),
}
SIZES = (3, 1, 4)  # of micro-batches


def make_engine(library: str, kind: str, is_cut: bool, dropout: float = 0.3) -> Engine:
    settings, begins = MODELS[kind]
    settings = settings.model_copy(update={"dropout": dropout})
    sizes = {"input_shape": (8,) if "transformer" in kind else (8, 8), "num_outputs": 5, "seed": 1, "dtype": "float64"}
    blocks = built_in_model(settings, np, **sizes) if library == "numpy" else built_in_model(settings, **sizes)
    ends = [*begins[1:], len(blocks.names)]
    stage = blocks.build(dict(enumerate(map(range, begins, ends))) if is_cut else None)
    if library == "numpy":
        stepper = build_optimizer(Optimizer(name="sgd"), stage.model.named_parameters())
        return NnEngine(stage.model, stepper, np, loss=nn_loss.LOSSES["cross_entropy"], chunks=stage.chunks)
    torch_stepper = build_torch_optimizer(Optimizer(name="sgd"), stage.model.parameters())
    return TorchEngine(stage.model, torch_stepper, loss=torch_loss.LOSSES["cross_entropy"], chunks=stage.chunks)


def micro_batches(kind: str) -> list[Batch]:
    random = np.random.default_rng(0)
    batches = []
    for index, size in enumerate(SIZES):
        ids = np.arange(10 * index, 10 * index + size)
        if "transformer" in kind:
            inputs, targets = random.integers(0, 5, (2, size, 8))
        else:
            inputs, targets = random.normal(size=(size, 8, 8)), random.integers(0, 5, size)
        batches.append(Batch(inputs, targets, ids, sum(SIZES), 2, 0))
    return batches


def gradients(engine: Engine) -> dict[str, np.ndarray]:
    named = dict(engine.model.named_parameters())
    return {name: its.gradient if hasattr(its, "gradient") else its.grad.numpy() for name, its in named.items()}


@pytest.mark.parametrize("kind", list(MODELS))
@pytest.mark.parametrize("library", ["numpy", "torch"])
@pytest.mark.parametrize("is_split", [False, True], ids=["", "backward in halves"])
def test_chunks_give_the_loss_and_the_gradients_of_the_whole_model(library: str, kind: str, is_split: bool) -> None:
    whole, parts = (make_engine(library, kind, is_cut) for is_cut in (False, True))
    if is_split:
        parts.prepare_backward(2, in_halves=True)
    batches, num_chunks = micro_batches(kind), len(MODELS[kind][1])
    expected = []
    for batch in batches:
        its = whole.forward(batch)
        expected.append([float(total) for total in whole.loss(its)])
        assert whole.backward(its, 0.5) is None

    passes = [[parts.forward(batch)] for batch in batches]
    for chunk in range(1, num_chunks):
        for batch, its in zip(batches, passes, strict=True):
            its.append(parts.forward(batch, chunk, its[-1].outputs))
    found = [[float(total) for total in parts.loss(its[-1])] for its in passes]
    np.testing.assert_allclose(found, expected, rtol=1e-12)

    gradient: dict[int, object] = dict.fromkeys(range(len(batches)), 0.5)
    for chunk in reversed(range(num_chunks)):
        for index in (1, 2, 0):
            backward = parts.backward_input if is_split else parts.backward
            gradient[index] = backward(passes[index][chunk], gradient[index])
    assert list(gradient.values()) == [None] * len(batches)
    if is_split:
        for index in (0, 2, 1):
            for its in passes[index]:
                parts.backward_weight(its)
    for name, array in gradients(whole).items():
        np.testing.assert_allclose(gradients(parts)[name], array, rtol=1e-12, atol=1e-14, err_msg=name)


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_in_use_nothing_is_dropped_and_training_goes_on_as_before(library: str) -> None:
    batch = micro_batches("mlp")[0]
    engine, without = make_engine(library, "mlp", True), make_engine(library, "mlp", True, dropout=0.0)
    inputs = without.forward(batch, 1, without.forward(batch).outputs).outputs

    def outputs(its: Engine) -> np.ndarray:
        return np.asarray(its.forward(batch, 2, inputs).outputs)

    in_training = outputs(engine)
    with engine.evaluating():
        np.testing.assert_array_equal(outputs(engine), outputs(without))
    np.testing.assert_array_equal(outputs(engine), in_training)
    assert not np.array_equal(in_training, outputs(without))


def test_a_chunk_may_begin_with_tokens() -> None:
    """Which have no gradient; a message of their shape goes back all the same."""
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Embedding(5, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    engine = TorchEngine(model, optimizer, loss=torch_loss.LOSSES["cross_entropy"], chunks={0: model[:1], 1: model[1:]})
    batch = Batch(np.ones((2, 4), np.int64), np.zeros((2, 4), np.int64), np.arange(2), 2, 0, 0)
    first = engine.forward(batch)
    second = engine.forward(batch, 1, first.outputs)
    gradient = engine.backward(second, torch.ones_like(second.outputs))
    assert gradient.dtype == torch.int64
    assert not gradient.any()
    assert engine.backward(first, gradient) is None
