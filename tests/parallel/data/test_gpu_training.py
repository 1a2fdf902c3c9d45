"""Every strategy trains layers on CuPy to the weights that they have on NumPy. CuPy is the stand-in.

Each rank computes on a stream of its own, on a GPU that is not the first: where a thread works behind the next step,
neither is what it finds as its current one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import cupy
import numpy as np
import pytest

import hpctrain
from hpctrain import Group
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn
from hpctrain.nn.loss import cross_entropy
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.registry import synchronizer_of

pytestmark = pytest.mark.filterwarnings(
    "error::pytest.PytestUnraisableExceptionWarning",
    "ignore:each step copies the model",
    "ignore:ranks do not share the memory",
)

STEPS = 4
OWN_ORDER: list[dict[str, Any]] = [
    {"strategy": "parameter_server", "consistency": "asynchronous"},
    {"strategy": "parameter_server", "consistency": "bounded"},
    {"strategy": "hogwild"},
]
SETTINGS: list[dict[str, Any]] = [
    {"strategy": "all_reduce", "gradient_sync": "replicated"},
    {"strategy": "all_reduce", "gradient_sync": "replicated", "clip_norm": 0.1, "verify_every": 1},
    {"strategy": "all_reduce", "shard": "optimizer"},
    {"strategy": "all_reduce", "shard": "gradients", "read_gradients": False},
    {"strategy": "all_reduce", "compression": "powersgd"},
    {"strategy": "all_reduce", "shard": "optimizer", "compression": "fp16"},
    {"strategy": "all_reduce", "compression": "bf16"},
    {"strategy": "all_reduce", "compression": "top_k", "compression_ratio": 0.3},
    {"strategy": "parameter_server", "compression": "random_k", "compression_ratio": 0.3},
    {"strategy": "central"},
    {"strategy": "central", "compression": "int8"},
    {"strategy": "parameter_server"},
    {"strategy": "gossip"},
    {"strategy": "gossip", "gossip": "gradient_tracking"},
    {"strategy": "gossip", "gossip": "push_sum"},
    {"strategy": "gossip", "overlap": True},
    {"strategy": "gossip", "compression": "int8"},
    {"strategy": "local_sgd", "sync_every": 2},
    {"strategy": "local_sgd", "sync_every": 2, "elasticity": 0.5},
    {"strategy": "local_sgd", "sync_every": 2, "compression": "sign"},
    {"strategy": "diloco", "sync_every": 2},
    {"strategy": "diloco", "sync_every": 2, "overlap": True, "fragments": 2},
]


def name_of(settings: dict[str, Any]) -> str:
    return "-".join(str(value) for value in settings.values())


def trained(group: Group, xp: Any, settings: dict[str, Any]) -> list[np.ndarray]:
    """The weights that ranks agree on after some steps."""
    kind = Model(kind="mlp", hidden=[7])
    model = build_nn(kind, xp, input_shape=(5,), num_outputs=3, seed=group.rank, dtype="float64")
    optimizer = build_optimizer(Optimizer(name="momentum", lr=0.05), model.named_parameters())
    hpctrain.distribute(model, optimizer, group=group, bucket_bytes=200, **settings)
    for step in range(STEPS):
        random = np.random.default_rng([group.rank, step])
        optimizer.zero_grad()
        inputs, targets = xp.asarray(random.normal(size=(4, 5))), xp.asarray(random.integers(0, 3, 4))
        _, gradient, _ = cross_entropy(xp, model.forward(inputs), targets)
        model.backward(gradient / 4)
        optimizer.step()
    with hpctrain.consensus(model):
        values = [parameter.value * 1 for _, parameter in model.named_parameters()]
    return [value if xp is np else value.get() for value in values]


@pytest.fixture
def on_gpus(group: Group) -> Iterator[Group]:
    """All ranks, by a group of its own: its paths are for these GPUs."""
    with cupy.cuda.Device(1 + group.rank % 3), cupy.cuda.Stream(non_blocking=True), closing(group.split(0)) as part:
        yield part


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", SETTINGS, ids=name_of)
def test_weights_are_those_of_numpy(on_gpus: Group, settings: dict[str, Any]) -> None:
    found = trained(on_gpus, cupy, settings)
    for array, expected in zip(found, trained(on_gpus, np, settings), strict=True):
        np.testing.assert_allclose(array, expected, rtol=1e-10, atol=1e-12)


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", OWN_ORDER, ids=name_of)
def test_ranks_that_wait_for_nobody_come_to_the_same_weights(on_gpus: Group, settings: dict[str, Any]) -> None:
    found = trained(on_gpus, cupy, settings)
    for others in on_gpus.comm.gather_objects(found):
        for array, other in zip(found, others, strict=True):
            np.testing.assert_array_equal(array, other)
            assert np.isfinite(array).all()


@pytest.mark.mpi(min_size=2)
def test_asynchronous_servers_of_one_worker_make_the_steps_of_numpy(on_gpus: Group) -> None:
    settings = {**OWN_ORDER[0], "dedicated_servers": True, "num_servers": on_gpus.size - 1}
    for array, expected in zip(trained(on_gpus, cupy, settings), trained(on_gpus, np, settings), strict=True):
        np.testing.assert_allclose(array, expected, rtol=1e-10, atol=1e-12)


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(3)
def test_replicas_send_during_backward_and_check_weights_rarely(on_gpus: Group) -> None:
    model = build_nn(Model(kind="mlp", hidden=[7]), cupy, input_shape=(5,), num_outputs=3, seed=0, dtype="float64")
    optimizer = build_optimizer(Optimizer(name="momentum", lr=0.05), model.named_parameters())
    hpctrain.distribute(model, optimizer, group=on_gpus, bucket_bytes=200, clip_norm=0.1)
    first, *_ = (layer for layer in model.layers if layer.named_parameters())
    sent = []
    for module in (model, first):
        module.before_backward(lambda: sent.append(on_gpus.traffic.bytes_sent))
    first_bucket = synchronizer_of(model, "").trainable.buckets[0].weights
    first_bucket *= 1 + on_gpus.rank

    def train(steps: int) -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            model.backward(model.forward(cupy.ones((4, 5))))
            optimizer.step()

    with cupy.cuda.counted() as counts:
        train(17)
    assert not counts
    assert sent[-1] - sent[-2] >= first_bucket.nbytes
    with pytest.raises(hpctrain.errors.ModelError, match="ranks have different weights"):
        train(1)
