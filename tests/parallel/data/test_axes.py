"""A mesh with a second axis: each line of ranks along "data" trains a model of its own, as if it were the world."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np
import pytest
from support.several_nodes import SeveralNodes

from hpctrain import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.job.load import load_parallel
from hpctrain.job.sections.parallel import AXES
from hpctrain.job.settings import Model, Optimizer
from hpctrain.layout.blocks import block
from hpctrain.layout.mesh import Mesh
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.models.build import build_nn, build_torch
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

STEPS, SAMPLES = 4, 24
STRATEGIES: Mapping[str, dict[str, object]] = {
    "node_shared": {"strategy": "all_reduce"},
    "replicated": {"gradient_sync": "replicated"},
    "optimizer": {"shard": "optimizer"},
    "gradients": {"shard": "gradients"},
    "parameters": {"shard": "parameters"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server", "keys": "hash"},
    "dedicated servers": {"strategy": "parameter_server", "dedicated_servers": True},
    "local_sgd": {"strategy": "local_sgd", "sync_every": 1},
    "diloco": {"strategy": "diloco", "sync_every": 1, "outer_lr": 1.0, "outer_momentum": 0.0},
    "gossip": {"strategy": "gossip", "topology": "full"},
}
"""With plain SGD each of them makes the steps of one process."""
WITH_REPLICAS = ("local_sgd", "diloco", "gossip")
CASES = [
    pytest.param(name, library, marks=pytest.mark.mpi(min_size=4 if "dedicated" in name else 2))
    for name in STRATEGIES
    for library in ("torch", "numpy")
    if (name, library) != ("parameters", "numpy")  # refused
]


class Placed(SeveralNodes):
    """Its parts are on several nodes too."""

    def split(self, color: int, key: int = 0) -> Placed:
        return Placed(self._comm.split(color, key), self._num_nodes)


@pytest.fixture(params=[1, 2], ids=["one node", "two nodes"])
def nodes(group: Group, request: pytest.FixtureRequest) -> Iterator[Group]:
    placed = Group(Placed(group.comm, request.param))
    yield placed
    placed.close()


def make_engine(library: str, seed: int) -> Engine:
    model, optimizer = Model(kind="mlp", hidden=[13, 7], dropout=0.2), Optimizer(name="sgd", lr=0.1)
    sizes = {"input_shape": (5,), "num_outputs": 3, "seed": seed, "dtype": "float64"}
    if library == "numpy":
        layers = build_nn(model, np, **sizes)
        return NnEngine(
            layers, build_optimizer(optimizer, layers.named_parameters()), np, loss=nn_loss.LOSSES["cross_entropy"]
        )
    module = build_torch(model, **sizes)
    stepper = build_torch_optimizer(optimizer, module.parameters())
    return TorchEngine(module, stepper, loss=torch_loss.LOSSES["cross_entropy"])


def weights_of(engine: Engine) -> dict[str, np.ndarray]:
    """The arrays themselves."""
    named = dict(engine.model.named_parameters())
    return {name: its.value if hasattr(its, "value") else its.detach().numpy() for name, its in named.items()}


def train(engine: Engine, plan: Plan, line: int, clip_norm: float) -> dict[str, np.ndarray]:
    """Each line has batches of its own; returns the weights that its ranks come to."""
    told: list[str] = []
    synchronizer = Synchronizer(
        plan,
        engine.model,
        engine.optimizer,
        read_gradients=False,
        clip_norm=clip_norm,
        warn=told.append,
        division=ModelDivision,
    )
    rank, timer = plan.axes["data"].rank, StepTimer(plan.world.traffic)
    mine = block(SAMPLES, plan.num_readers, rank) if rank < plan.num_readers else slice(0, 0)
    for step in range(STEPS):
        random = np.random.default_rng([line, step])
        inputs, targets = random.normal(size=(SAMPLES, 5)), random.integers(0, 3, SAMPLES)
        batch = Batch(inputs[mine], targets[mine], np.arange(SAMPLES)[mine], SAMPLES, 0, step)
        assert JobStep(engine, synchronizer, timer).run(batch, 0.1, Votes()).is_finite
    assert all("compares nothing" in text for text in told)
    with synchronizer.state.consensus():
        return {name: array.copy() for name, array in weights_of(engine).items()}


@pytest.mark.many_cases
@pytest.mark.parametrize(("name", "library"), CASES)
def test_strategies_stay_on_the_data_axis(
    nodes: Group, name: str, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clip_norm = 0.0 if name in WITH_REPLICAS else 0.2
    num_lines = 2 if nodes.size % 2 == 0 else nodes.size
    line = nodes.rank % num_lines
    serial = make_engine(library, seed=line)
    expected = train(serial, Plan.build(Group(Solo()), serial.model, serial.optimizer), line, clip_norm)

    mesh = Mesh({**dict.fromkeys(AXES, 1), "data": nodes.size // num_lines, "other": num_lines})
    monkeypatch.setattr(Plan, "fit", lambda *_: mesh)
    engine = make_engine(library, seed=line)
    if nodes.rank != line:  # only the first rank of a line has the right weights to start from
        for array in weights_of(engine).values():
            array[...] = nodes.rank
    settings = load_parallel(STRATEGIES[name])
    plan = Plan.build(
        nodes, engine.model, engine.optimizer, settings, accumulate_batches=2, verify_every=int(name != "gossip")
    )
    assert plan.axes["data"].calls.world_ranks == mesh.group("data", nodes.rank)
    found = train(engine, plan, line, clip_norm)
    for key, array in expected.items():
        np.testing.assert_allclose(found[key], array, rtol=1e-11, atol=1e-12, err_msg=key)


def test_the_axis_of_all_ranks_is_the_world(group: Group) -> None:
    """So it costs nothing."""
    engine = make_engine("numpy", seed=0)
    axes = Plan.build(group, engine.model, engine.optimizer).axes
    assert axes["data"] is group
    assert {axis: its.size for axis, its in axes.items()} == {
        "data": group.size,
        "pipeline": 1,
        "domain": 1,
        "tensor": 1,
        "experts": 1,
    }
