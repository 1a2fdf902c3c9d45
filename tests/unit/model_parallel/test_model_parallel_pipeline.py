"""A model in stages trains as one rank does: on any mesh, with any schedule and cut, and from any other's checkpoint.

Ranks are threads, whose messages are complete only once they are received: what counts on more waits for ever.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.threads_world import run

from hpctrain import Group
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import read
from hpctrain.collectives.node_reduction import SliceOwner
from hpctrain.collectives.nodes import Nodes
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.job.load import load_parallel
from hpctrain.job.settings import Checkpoint, Model, Optimizer
from hpctrain.layout.blocks import block, blocks
from hpctrain.layout.schedules.cut import chunk_ranges
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.models.build import built_in_model
from hpctrain.nn import loss as nn_loss
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.parallel.state import shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.step import JobStep

MODELS = {  # of 14 blocks and more
    "mlp": Model(kind="mlp", hidden=[13, 7, 11, 5], dropout=0.2),
    "tied": Model(kind="transformer", layers=5, width=4, heads=2, dropout=0.2, tied=True),
}
STEPS = 2  # before the checkpoint, and after it
MOST_RANKS = 8
half = settings(max_examples=settings.default.max_examples // 2)  # a world of threads takes a second


class Mesh(NamedTuple):
    """How a model is trained, and where it is cut."""

    data: int
    settings: dict[str, Any]
    cut: list[int]

    @property
    def size(self) -> int:
        return self.data * self.settings["pipeline"]


@st.composite
def meshes(draw: st.DrawFn, *, reproducible: bool = False) -> Mesh:
    """Of 2 stages and more, each with weights."""
    stages = draw(st.integers(2, 4))
    with_more_chunks = ["interleaved_1f1b", "zb_v"] if stages == 2 and not reproducible else []
    schedule = draw(st.sampled_from(["gpipe", "1f1b", "zero_bubble", *with_more_chunks]))
    settings = {
        "pipeline": stages,
        "schedule": schedule,
        "order": draw(st.permutations(["tensor", "data", "pipeline"])),
    }
    if not reproducible:
        settings |= draw(st.sampled_from([{}, {"gradient_sync": "replicated"}, {"shard": "optimizer"}]))
        settings["micro_batches"] = draw(st.integers(stages, 9))
    num_cuts = stages * (2 if schedule in with_more_chunks else 1) - 1
    layers = draw(st.lists(st.sampled_from([1, 4, 7, 10]), min_size=num_cuts, max_size=num_cuts, unique=True))
    # The blocks before a cut end with a linear layer, its activation or its dropout.
    cut = [layer + draw(st.integers(1, 3)) for layer in sorted(layers)]
    return Mesh(draw(st.integers(1, MOST_RANKS // stages)), settings, cut)


models = st.sampled_from([*MODELS])
samples = st.lists(st.integers(1, 30), min_size=2 * STEPS, max_size=2 * STEPS)


@pytest.fixture(scope="module", autouse=True)
def threads_of_their_own() -> Iterator[None]:
    """Until Python 3.12 one thread at a time computes a cached property, of whatever object: ranks wait in theirs."""
    with pytest.MonkeyPatch.context() as patch:
        for its in [*vars(Nodes).values(), *vars(SliceOwner).values()]:
            if isinstance(its, cached_property) and hasattr(its, "lock"):
                patch.setattr(its, "lock", nullcontext())
        yield


def make(
    mesh: Mesh | None, group: Group, micro_batches: int, dtype: str, model: str = "mlp"
) -> tuple[NnEngine, Synchronizer]:
    """What a rank trains; `micro_batches` are those of a reproducible sum."""
    whole = built_in_model(MODELS[model], np, input_shape=(5,), num_outputs=3, seed=3, dtype=dtype)
    settings = load_parallel(mesh.settings if mesh else {})
    chunks = None
    if mesh:
        stages = settings.pipeline
        stage = Plan.fit(settings, group.size).coordinates(group.rank)["pipeline"]
        placement = schedule_of(settings, stages, stages).placement
        ranges = chunk_ranges(len(whole.names), mesh.cut, placement.num_chunks)
        chunks = {chunk: ranges[chunk] for chunk in placement.chunks_of(stage)}
    own = whole.build(chunks)
    optimizer = build_optimizer(Optimizer(name="adam"), own.model.named_parameters())
    engine = NnEngine(own.model, optimizer, np, loss=nn_loss.LOSSES["cross_entropy"], chunks=own.chunks)
    plan = Plan.build(group, engine.model, optimizer, settings, micro_batches=micro_batches)
    if plan.splits_backward:
        engine.prepare_backward(2, in_halves=True)
    return engine, Synchronizer(
        plan,
        engine.model,
        optimizer,
        read_gradients=False,
        clip_norm=0.2,
        warn=lambda text: None,
        division=ModelDivision,
    )


def train(
    engine: NnEngine, synchronizer: Synchronizer, sizes: list[int], first: int, num_parts: int, model: str = "mlp"
) -> list[float]:
    """The losses of some steps, on batches of these sizes; each is cut into `num_parts` for all replicas."""
    losses, axis = [], synchronizer.plan.axes["data"]
    for step, size in enumerate(sizes, first):
        random = np.random.default_rng(step)
        if model == "tied":
            inputs, targets = random.integers(0, 3, (2, size, 5))
        else:
            inputs, targets = random.normal(size=(size, 5)), random.integers(0, 3, size)
            inputs = inputs.astype(engine.model.named_parameters()[0][1].value.dtype)
        own = blocks(size, num_parts or axis.size)[block(num_parts or axis.size, axis.size, axis.rank)]
        mine = slice(own[0].start, own[-1].stop) if own else slice(0, 0)
        batch = Batch(inputs[mine], targets[mine], np.arange(size)[mine], size, 0, step)
        timer = StepTimer(synchronizer.plan.world.traffic)
        losses.append(JobStep(engine, synchronizer, timer).run(batch, 0.01, Votes()).sums.means()["loss"])
    return losses


def weights(engine: NnEngine) -> dict[str, np.ndarray]:
    return {name: parameter.value.copy() for name, parameter in engine.model.named_parameters()}


@half
@given(before=meshes(), after=meshes(), sizes=samples, model=models)
def test_any_mesh_goes_on_from_any_other_as_one_rank(
    tmp_path_factory: pytest.TempPathFactory, before: Mesh, after: Mesh, sizes: list[int], model: str
) -> None:
    folder = tmp_path_factory.mktemp("any")
    serial, alone = make(None, Group(Solo()), 0, "float64", model)
    expected_losses = train(serial, alone, sizes, 0, 0, model)
    expected = weights(serial)

    def part(comm: Communicator, mesh: Mesh, first: int) -> tuple[list[float], dict[str, np.ndarray]]:
        group = Group(comm)
        engine, synchronizer = make(mesh, group, 0, "float64", model)
        if first:
            synchronizer.state.load_full_state(read(folder / f"step-{first:08d}", group.comm))
        losses = train(engine, synchronizer, sizes[first : first + STEPS], first, 0, model)
        with synchronizer.state.full_state() as segments:
            save(group.comm, Folder(folder), first + STEPS, {}, shards(group.comm, segments))
        found = weights(engine)
        synchronizer.plan.close()
        return losses, found

    for first, mesh in ((0, before), (STEPS, after)):
        everybody = run(mesh.size, lambda comm, mesh=mesh, first=first: part(comm, mesh, first), rendezvous=True)
        for losses, _ in everybody:
            np.testing.assert_allclose(losses, expected_losses[first : first + STEPS], rtol=1e-11)
    held = [name for _, found in everybody for name in found]
    shared = ["0.weight"] if model == "tied" and mesh.settings["schedule"] != "zb_v" else []
    assert sorted(held) == sorted(mesh.data * [*expected, *shared])  # each stage its own, and no more
    for _, found in everybody:
        for name, array in found.items():
            np.testing.assert_allclose(array, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


@half
@given(mesh=meshes(reproducible=True), sizes=samples, num_parts=st.integers(1, 9), model=models)
def test_reproducible_training_ends_with_the_same_bits_on_any_mesh(
    mesh: Mesh, sizes: list[int], num_parts: int, model: str
) -> None:
    """With fewer micro-batches than replicas, some have none."""

    def whole(comm: Communicator, mesh: Mesh | None = None) -> tuple[str, dict[str, bytes]]:
        engine, synchronizer = make(mesh, Group(comm), num_parts, "float32", model)
        train(engine, synchronizer, sizes, 0, num_parts, model)
        sha256 = synchronizer.state.weights_sha256()
        synchronizer.plan.close()
        return sha256, {name: array.tobytes() for name, array in weights(engine).items()}

    sha256, expected = whole(Solo())
    for found_sha256, found in run(mesh.size, lambda comm: whole(comm, mesh), rendezvous=True):
        assert {name: expected[name] for name in found} == found
        assert found_sha256 == sha256


def test_what_each_rank_alone_keeps_comes_back_where_the_cut_is_the_same(tmp_path: Path) -> None:
    """Errors of compression belong to parameters: those of another stage may have the same shapes."""
    first = Mesh(2, {"pipeline": 2, "compression": "int8"}, [7])

    def save(comm: Communicator) -> None:
        engine, synchronizer = make(first, Group(comm), 0, "float64")
        train(engine, synchronizer, [20], 0, 0)
        state = ModelState(synchronizer).layout()
        CheckpointSaver(Checkpoint(), Folder(tmp_path), comm).save(1, state, ModelState(synchronizer).snapshots())

    run(first.size, save)
    elsewhere = Mesh(2, first.settings, [4])
    turned = Mesh(2, first.settings | {"order": ["pipeline", "data", "tensor"]}, [7])

    def notes_of(comm: Communicator, mesh: Mesh) -> tuple[str, ...]:
        _, synchronizer = make(mesh, Group(comm), 0, "float64")
        checkpoint = read(tmp_path / "step-00000001", comm)
        return ModelState(synchronizer).load(checkpoint, checkpoint.state)

    for mesh, num_notes in ((first, 0), (elsewhere, 1), (turned, 1)):
        for notes in run(mesh.size, lambda comm, mesh=mesh: notes_of(comm, mesh)):
            assert len(notes) == num_notes
            assert all("the optimizer's state, but compression errors of zero" in note for note in notes)
