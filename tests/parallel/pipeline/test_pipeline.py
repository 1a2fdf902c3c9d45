"""A model in stages on several ranks trains as the same model in one process does."""

from __future__ import annotations

from typing import Any

import cupy  # the stand-in
import numpy as np
import pytest
from support.several_nodes import SeveralNodes

from hpctrain import Group
from hpctrain.arrays.library import on_host
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.job.load import load_parallel
from hpctrain.job.settings import Model, Optimizer
from hpctrain.layout.blocks import block
from hpctrain.layout.blocks import blocks as even_blocks
from hpctrain.layout.schedules.placement import Placement
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.models.build import built_in_model
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.engine import Engine
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

STEPS, SAMPLES, LAST = 5, 26, 7
"""The last batch has 7 samples: fewer than there are micro-batches on some meshes."""


MLP = Model(kind="mlp", hidden=[13, 7, 11, 5, 9, 6, 8], dropout=0.2)
TIED = Model(kind="transformer", layers=5, width=6, heads=2, dropout=0.2, tied=True)

SHARDS = ["optimizer", "gradients", "parameters"]
TOKENS = 200  # whose vectors lie on several pages of memory, which ranks of a node share out


def make_engine(library: str, placement: Placement, stage: int, model: Model, dtype: str = "float64") -> Engine:
    """What a stage holds."""
    # Where a gradient is nearly 0, Adam makes a difference in rounding a hundred times larger, on one rank as well.
    optimizer = Optimizer(name="adam" if dtype == "float64" else "momentum", lr=0.01)
    sizes = {"input_shape": (5,), "num_outputs": TOKENS if model is TIED else 3, "seed": 3, "dtype": dtype}
    xp = {"numpy": np, "cupy": cupy}.get(library)
    blocks = built_in_model(model, xp, **sizes) if xp else built_in_model(model, **sizes)
    number, num_chunks = len(blocks.names), placement.num_chunks
    ranges = [range(number)[its] for its in even_blocks(number, num_chunks)]
    own = blocks.build({chunk: ranges[chunk] for chunk in placement.chunks_of(stage)} if num_chunks > 1 else None)
    if xp:
        stepper = build_optimizer(optimizer, own.model.named_parameters())
        return NnEngine(own.model, stepper, xp, loss=nn_loss.LOSSES["cross_entropy"], chunks=own.chunks)
    stepper = build_torch_optimizer(optimizer, own.model.parameters())
    return TorchEngine(own.model, stepper, loss=torch_loss.LOSSES["cross_entropy"], chunks=own.chunks)


def train(
    engine: Engine, plan: Plan, model: Model, dtype: str = "float64"
) -> tuple[list[float], dict[str, np.ndarray]]:
    """The losses, and the weights of this rank."""
    synchronizer = Synchronizer(
        plan, engine.model, engine.optimizer, read_gradients=False, clip_norm=0.2, warn=print, division=ModelDivision
    )
    if plan.splits_backward:
        engine.prepare_backward(2, in_halves=True)
    timer, losses = StepTimer(plan.world.traffic), []
    for step in range(STEPS):
        random, samples = np.random.default_rng(step), LAST if step == STEPS - 1 else SAMPLES
        inputs, targets = random.normal(size=(samples, 5)).astype(dtype), random.integers(0, 3, samples)
        if model is TIED:
            inputs, targets = random.integers(0, TOKENS, (2, samples, 5))
        mine = block(samples, plan.num_readers, plan.axes["data"].rank)
        batch = Batch(inputs[mine], targets[mine], np.arange(samples)[mine], samples, 0, step)
        losses.append(JobStep(engine, synchronizer, timer).run(batch, 0.01, Votes()).sums.means()["loss"])
    with synchronizer.state.consensus():
        synchronizer.state.weights_sha256()  # raises where ranks differ in what they share
        named = dict(engine.model.named_parameters())
        return losses, {name: on_host(getattr(its, "value", its)).copy() for name, its in named.items()}


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "interleaved_1f1b", "zero_bubble", "zb_v"])
@pytest.mark.parametrize("settings", [{}, {"gradient_sync": "replicated"}, {"shard": "gradients"}], ids=str)
@pytest.mark.parametrize("model", [MLP, TIED], ids=["mlp", "tied"])
def test_a_pipeline_trains_as_one_process(
    group: Group, library: str, schedule: str, settings: dict[str, Any], model: Model
) -> None:
    serial = make_engine(library, Placement.loop(1), 0, model)
    losses, expected = train(serial, Plan.build(Group(Solo()), serial.model, serial.optimizer), model)
    for stages in (its for its in range(2, group.size + 1) if group.size % its == 0):
        parallel = load_parallel({"pipeline": stages, "micro_batches": 5, "schedule": schedule, **settings})
        mesh = Plan.fit(parallel, group.size)
        placement = schedule_of(parallel, stages, stages).placement
        engine = make_engine(library, placement, mesh.coordinates(group.rank)["pipeline"], model)
        plan = Plan.build(group, engine.model, engine.optimizer, parallel)
        found_losses, found = train(engine, plan, model)
        np.testing.assert_allclose(found_losses, losses, rtol=1e-11)
        assert found.keys() < expected.keys()
        for name, array in found.items():
            np.testing.assert_allclose(array, expected[name], rtol=1e-10, atol=1e-12, err_msg=name)
        plan.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["torch", "numpy"])
def test_in_single_precision_weights_differ_by_rounding_alone(group: Group, library: str) -> None:
    serial = make_engine(library, Placement.loop(1), 0, MLP, "float32")
    losses, expected = train(serial, Plan.build(Group(Solo()), serial.model, serial.optimizer), MLP, "float32")
    parallel = load_parallel({"pipeline": group.size, "micro_batches": 5})
    engine = make_engine(library, Placement.loop(group.size), group.rank, MLP, "float32")
    found_losses, found = train(engine, Plan.build(group, engine.model, engine.optimizer, parallel), MLP, "float32")
    np.testing.assert_allclose(found_losses, losses, rtol=1e-6)
    for name, array in found.items():
        assert np.linalg.norm(array - expected[name]) < 1e-6 * np.linalg.norm(expected[name]), name


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize(
    "settings",
    [{}, {"gradient_sync": "replicated"}, *({"shard": its} for its in SHARDS), {"strategy": "central"}],
    ids=lambda its: "".join(its.values()),
)
@pytest.mark.parametrize("model", [MLP, TIED], ids=["mlp", "tied"])
@pytest.mark.many_cases
def test_replicas_of_stages_may_lie_on_nodes_differently(
    group: Group, library: str, settings: dict[str, Any], model: Model
) -> None:
    """Those of the first stage are on two nodes, those of the other on one: each stage shares out its weights anew."""
    serial = make_engine(library, Placement.loop(1), 0, model)
    losses, expected = train(serial, Plan.build(Group(Solo()), serial.model, serial.optimizer), model)
    parallel = load_parallel({"pipeline": 2, **settings})
    axes = dict(Plan.axes_of(Plan.fit(parallel, group.size), group))
    stage = axes["pipeline"].rank
    if stage == 0:
        axes["data"] = Group(SeveralNodes(axes["data"].comm))
    engine = make_engine(library, Placement.loop(2), stage, model)
    plan = Plan.build(group, engine.model, engine.optimizer, parallel, axes=axes)
    found_losses, found = train(engine, plan, model)
    np.testing.assert_allclose(found_losses, losses, rtol=1e-11)
    for name, array in found.items():
        np.testing.assert_allclose(array, expected[name], rtol=1e-10, atol=1e-12, err_msg=name)
    plan.close()


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy", "cupy"])
@pytest.mark.parametrize("shard", SHARDS)
@pytest.mark.many_cases
def test_replicas_that_share_out_state_agree_once_a_step(group: Group, library: str, shard: str) -> None:
    """Gradients go to their owners, and weights come back, however many micro-batches there are."""
    sent = []
    for micro_batches in (2, 6):
        parallel = load_parallel({"pipeline": 2, "shard": shard, "micro_batches": micro_batches})
        axes = dict(Plan.axes_of(Plan.fit(parallel, group.size), group))
        axes["data"] = Group(SeveralNodes(axes["data"].comm))
        engine = make_engine(library, Placement.loop(2), axes["pipeline"].rank, MLP)
        plan = Plan.build(group, engine.model, engine.optimizer, parallel, axes=axes)
        train(engine, plan, MLP)
        sent.append(axes["data"].traffic.bytes_sent)
        plan.close()
    assert sent[0] == sent[1] > 0


@pytest.mark.mpi(min_size=2)
def test_stages_must_begin_with_the_same_weights_where_they_share_some(group: Group) -> None:
    parallel = load_parallel({"pipeline": group.size})
    engine = make_engine("numpy", Placement.loop(group.size), group.rank, TIED)
    if group.rank == group.size - 1:
        dict(engine.model.named_parameters())["0.weight"].value[7, 1] += 1e-9
    plan = Plan.build(group, engine.model, engine.optimizer, parallel)
    with pytest.raises(ModelError, match=r'share the weights "0\.weight", but start with different values'):
        Synchronizer(
            plan,
            engine.model,
            engine.optimizer,
            read_gradients=False,
            clip_norm=0.0,
            warn=print,
            division=ModelDivision,
        )
    plan.close()
