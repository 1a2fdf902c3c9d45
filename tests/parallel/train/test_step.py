"""Jobs and own loops make the same step, for any nest of arrays and any loss: that of one process with plain torch."""

from __future__ import annotations

from collections.abc import Callable
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain import Group, Plan
from hpctrain.arrays.nest import map_arrays
from hpctrain.data.batch import Batch
from hpctrain.job.load import load_parallel
from hpctrain.job.settings import Model, Optimizer
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.models.build import build_nn
from hpctrain.nn.loss import Loss
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

SAMPLES, MICRO_BATCHES, RATE = 5, 3, 0.1  # on several ranks some micro-batches are empty
X, EXTRA, VALUES, WEIGHTS = np.random.default_rng(0).random((4, SAMPLES, 3))


class Arguments(NamedTuple):
    x: Any
    more: Any


NESTS: dict[str, Callable[..., Any]] = {
    "tuple": lambda x, more: (x, more),
    "list": lambda x, more: [x, more],
    "namedtuple": Arguments,
    "dict": lambda x, more: {"more": more, "x": x},
    "read-only mapping": lambda x, more: MappingProxyType({"x": x, "more": more}),
}


class Net(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(3, 3).double()

    def forward(self, x: torch.Tensor, more: dict[str, Any]) -> dict[str, torch.Tensor]:
        return {"values": self.layer(x + more["extra"][0] * more["factor"])}


def samples(nest: str, own: slice, convert: Callable[[np.ndarray], Any]) -> Any:
    """Inputs and targets."""
    whole = NESTS[nest](X, {"extra": [EXTRA], "factor": 2.0}), {"values": VALUES, "weights": (WEIGHTS,)}
    return map_arrays(whole, lambda array: convert(array[own]))


def weighted(outputs: Any, targets: Any) -> Any:
    return ((outputs["values"] - targets["values"]) ** 2 * targets["weights"][0]).sum()


def in_one_process() -> tuple[float, dict[str, torch.Tensor]]:
    """The mean loss, and the weights after a step."""
    model = Net()
    x, extra, values, weights = map(torch.from_numpy, (X, EXTRA, VALUES, WEIGHTS))
    loss = ((model.layer(x + 2 * extra) - values) ** 2 * weights).sum() / SAMPLES
    loss.backward()
    torch.optim.SGD(model.parameters(), lr=RATE).step()
    return loss.item(), model.state_dict()


def job_step(group: Group, engine: Engine, inputs: Any, targets: Any, shard: str) -> tuple[MetricSums, Synchronizer]:
    settings = load_parallel({"shard": shard})
    plan = Plan.build(group, engine.model, engine.optimizer, settings, accumulate_batches=MICRO_BATCHES)
    synchronizer = Synchronizer(
        plan, engine.model, engine.optimizer, read_gradients=False, clip_norm=0.0, warn=print, division=ModelDivision
    )
    batch = Batch(inputs, targets, np.arange(SAMPLES)[group.rank :: group.size], SAMPLES, 0, 0)
    return JobStep(engine, synchronizer, StepTimer(group.traffic)).run(batch, RATE, Votes()).sums, synchronizer


@pytest.mark.parametrize("nest", NESTS)
@pytest.mark.parametrize(
    ("convert", "shard"),
    [(np.array, "none"), (torch.tensor, "parameters"), (np.array, "parameters")],  # shards need placeholders
    ids=["arrays", "tensors-sharded", "arrays-sharded"],
)
def test_a_job_takes_any_nest_and_any_loss(group: Group, nest: str, convert: Any, shard: str) -> None:
    model = Net()
    loss = Loss(lambda outputs, targets: (weighted(outputs, targets), targets["weights"][0].sum()), ("loss", "weight"))
    engine = TorchEngine(model, torch.optim.SGD(model.parameters()), loss=loss)
    inputs, targets = samples(nest, slice(group.rank, None, group.size), convert)
    sums, synchronizer = job_step(group, engine, inputs, targets, shard)
    synchronizer.close()
    expected, weights = in_one_process()
    assert sums.means() == pytest.approx({"loss": expected, "weight": WEIGHTS.sum() / SAMPLES}, rel=1e-12)
    torch.testing.assert_close(model.state_dict(), weights, rtol=1e-12, atol=0)


@pytest.mark.parametrize("nest", NESTS)
def test_a_loop_takes_any_nest(group: Group, nest: str) -> None:
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    hpctrain.distribute(model, optimizer, group=group, accumulate_batches=MICRO_BATCHES)
    inputs, targets = samples(nest, slice(group.rank, None, group.size), torch.tensor)
    loss = hpctrain.forward_backward(model, weighted, inputs, targets)
    optimizer.step()
    expected, weights = in_one_process()
    assert loss == pytest.approx(expected, rel=1e-12)
    torch.testing.assert_close(model.state_dict(), weights, rtol=1e-12, atol=0)


def test_a_loop_divides_only_tensors(group: Group) -> None:
    """A NumPy array is a constant there, such as a weight for each output."""
    model = torch.nn.Linear(3, 3)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, accumulate_batches=MICRO_BATCHES)

    def loss_fn(outputs: torch.Tensor, targets: tuple[torch.Tensor, np.ndarray]) -> torch.Tensor:
        return ((0 * outputs + targets[0]) * torch.from_numpy(targets[1])).sum()

    assert hpctrain.forward_backward(model, loss_fn, torch.ones(3, 3), (torch.ones(3, 3), np.arange(3.0))) == 3


def test_a_job_with_numpy_takes_a_nest_of_targets_and_any_loss(group: Group) -> None:
    def loss(xp: Any, outputs: np.ndarray, targets: Any) -> tuple[float, np.ndarray]:
        return weighted({"values": outputs}, targets), 2 * (outputs - targets["values"]) * targets["weights"][0]

    model = build_nn(Model(kind="mlp", hidden=[]), np, input_shape=(3,), num_outputs=3, seed=0, dtype="float64")
    weight, bias = (parameter.value.copy() for _, parameter in model.named_parameters())
    engine = NnEngine(model, build_optimizer(Optimizer(name="sgd"), model.named_parameters()), np, loss=Loss(loss))
    own = slice(group.rank, None, group.size)
    sums, synchronizer = job_step(group, engine, X[own], samples("tuple", own, np.array)[1], "none")
    synchronizer.close()
    errors = X @ weight.T + bias - VALUES
    assert sums.means()["loss"] == pytest.approx((errors**2 * WEIGHTS).sum() / SAMPLES, rel=1e-12)
    expected = weight - RATE * (2 * errors * WEIGHTS).T @ X / SAMPLES
    np.testing.assert_allclose(next(iter(model.named_parameters()))[1].value, expected, rtol=1e-12)


@pytest.mark.parametrize("num_samples", [1, 4])
def test_replicas_may_have_fewer_samples_than_micro_batches(group: Group, num_samples: int) -> None:
    """Each pass is averaged: the means of the earlier ones are not taken for gradients of the last step."""
    model = torch.nn.Linear(3, 1).double()
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, accumulate_batches=MICRO_BATCHES)
    inputs = torch.from_numpy(X[:num_samples][group.rank :: group.size])
    for _ in range(2):
        optimizer.zero_grad()
        hpctrain.forward_backward(model, lambda outputs, _: outputs.sum(), inputs, inputs)
        np.testing.assert_allclose(model.weight.grad[0], X[:num_samples].mean(0), rtol=1e-12)
        optimizer.step()
