"""The engine of our own layers on CuPy: what crosses the bus in a step. CuPy is the stand-in of tests/without_gpu."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import cupy
import numpy as np

from hpctrain.arrays.library import on_host
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import read
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn
from hpctrain.nn import loss as nn_loss
from hpctrain.nn_adapter.nn_buffers import NnBuffers
from hpctrain.nn_adapter.nn_state import NnState
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.state import shards
from hpctrain.train.engines.nn_engine import NnEngine


def make(xp: Any, dropout: float = 0.0) -> NnEngine:
    model = build_nn(Model(kind="mlp", dropout=dropout), xp, input_shape=(8,), num_outputs=3, seed=0, dtype="float32")
    return NnEngine(
        model,
        build_optimizer(Optimizer(name="adam"), model.named_parameters()),
        xp,
        loss=nn_loss.LOSSES["cross_entropy"],
    )


def batch(seed: int) -> Batch:
    random = np.random.default_rng(seed)
    inputs, targets = random.random((5, 8), "float32"), random.integers(0, 3, 5)
    return Batch(inputs, targets, np.arange(5), global_size=5, epoch=0, index=seed)


def compute(engine: NnEngine, batch: Batch) -> None:
    its = engine.forward(batch)
    engine.loss(its)
    engine.backward(its, 0.2)


def train(engine: NnEngine, steps: range) -> None:
    for step in steps:
        engine.zero_grad()
        compute(engine, batch(step))
        engine.step(0.01)


def test_a_batch_goes_to_the_gpu_and_the_host_does_not_wait() -> None:
    engine = make(cupy, dropout=0.1)
    assert engine.device == "cuda:0"
    with cupy.cuda.counted() as copies:
        compute(engine, batch(0))
    assert copies == {"to GPU": 3}, "inputs, targets and ids"
    with cupy.cuda.counted() as copies:
        engine.step(0.01)
        engine.zero_grad()
    assert copies == {}


def state_of(engine: NnEngine) -> NnState:
    values = {name: parameter.value for name, parameter in engine.model.named_parameters()}
    return NnState(
        values,
        {name: its.shape for name, its in values.items()},
        engine.optimizer,
        NnBuffers(engine.model, Group(Solo())),
        updates=True,
    )


def test_cupy_comes_to_the_weights_of_numpy_also_after_a_checkpoint(tmp_path: Path) -> None:
    whole, parts, resumed = make(np), make(cupy), make(cupy)
    train(whole, range(4))
    train(parts, range(2))
    path = save(Solo(), Folder(tmp_path), 2, {}, shards(Solo(), state_of(parts).segments()))
    state_of(resumed).load(read(path, Solo()))
    train(resumed, range(2, 4))
    for found, expected in zip(state_of(resumed).segments(), state_of(whole).segments(), strict=True):
        assert found.name == expected.name
        np.testing.assert_array_equal(on_host(found.values), expected.values)


def test_an_optimizer_on_a_gpu_takes_over_numpys_state() -> None:
    trained, fresh = make(np), make(cupy)
    train(trained, range(2))
    fresh.optimizer.load_state_dict(trained.optimizer.state_dict())
    for key, value in fresh.optimizer.state_dict().items():
        found = value if key == "step" else value.get()
        np.testing.assert_array_equal(found, trained.optimizer.state_dict()[key])
