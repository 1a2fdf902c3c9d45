"""Layers that ranks share out train as whole ones in one process do."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module
from math import prod
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support.small_job import make_model

from hpctrain import Group, distribute
from hpctrain.arrays.library import on_host
from hpctrain.arrays.parts import read_part
from hpctrain.assembly.axes import ModelAxes, tensor_axis
from hpctrain.assembly.parallelize import split_model
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import read
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.errors import SettingsError
from hpctrain.job.load import load_parallel
from hpctrain.job.sections.training import Training
from hpctrain.job.settings import Model, Optimizer, Parallel
from hpctrain.layout.blocks import block
from hpctrain.layout.blocks import blocks as blocks_of
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.parts import Part
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.model_parallel.shared_gradients import TensorGradients
from hpctrain.model_parallel.tensor.torch_split_classes import split_cross_entropy
from hpctrain.models.build import built_in_model
from hpctrain.nn import loss as nn_loss
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_optimizer, build_torch_optimizer
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.parallel.state import Segment, sha256, shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import Bucket
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.engines.build_loss import build_loss
from hpctrain.train.engines.nn_engine import NnEngine
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.step import JobStep

STEPS, SAMPLES, LAST = 4, 13, 1
"""The last batch has one sample: some replicas have none."""
CONTEXT, TOKENS = 12, 11
MODELS = {
    "mlp": Model(kind="mlp", hidden=[13, 7, 11], dropout=0.2),  # ends with inputs shared out
    "columns": Model(kind="mlp", hidden=[7, 4]),  # each rank is given some numbers of a sample
    "odd": Model(kind="mlp", hidden=[9, 6], dropout=0.2),  # ends with outputs shared out, where there are enough
    "cnn": Model(kind="cnn", channels=[4, 5, 6], hidden=[8], norm="image"),  # ends with channels shared out
    "transformer": Model(kind="transformer", layers=2, width=24, heads=12, dropout=0.2),
    "multi_query": Model(kind="transformer", layers=1, width=24, heads=12, kv_heads=1, dropout=0.2),
    "tied": Model(kind="transformer", layers=1, width=12, heads=12, tied=True),
}
GROUPED = {"grouped": Model(kind="transformer", layers=1, width=24, heads=12, kv_heads=2)}  # not for 3 ranks
SMOOTHING = {"odd": 0.1, "tied": 0.1}
SHAPES = {"mlp": (5,), "columns": (5,), "odd": (5,), "cnn": (1, 4, 4)}


def samples_of(model: str, step: int) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and targets of a global batch."""
    random, number = np.random.default_rng(step), LAST if step == STEPS - 1 else SAMPLES
    if model in SHAPES:
        return random.normal(size=(number, *SHAPES[model])), random.integers(0, 3, number)
    tokens = random.integers(0, TOKENS, (number, CONTEXT + 1))
    return tokens[:, :-1], tokens[:, 1:]


def train(
    group: Group,
    library: str,
    model: str,
    settings: Parallel,
    first: int = 0,
    steps: int = STEPS,
    folder: Path = Path(),
) -> tuple[list[float], Synchronizer, Any]:
    """Some steps of clipped gradients with momentum: the losses, and what the ranks have.

    After another `first` than 0 steps it goes on from the checkpoint of those in `folder`.
    """
    mesh = Plan.fit(settings, group.size)
    axes = Plan.axes_of(mesh, group)
    axis = replace(
        tensor_axis(axes["tensor"], settings.tensor_communication),
        positions=CONTEXT if settings.sequence_parallel else 0,
    )
    axis = replace(axis, features=5 if model == "columns" else 0)
    sizes: dict[str, Any] = {"input_shape": SHAPES.get(model, (CONTEXT,)), "num_outputs": 3, "seed": 3}
    if model not in SHAPES:
        sizes["num_outputs"] = TOKENS
    optimizer = Optimizer(name="momentum", lr=0.1)
    training = Training(label_smoothing=SMOOTHING.get(model, 0.0))
    engine: Any
    if library == "torch":
        blocks = split_model(
            built_in_model({**MODELS, **GROUPED}[model], **sizes, dtype="float64"), ModelAxes(tensor=axis)
        )
        own = blocks.build(chunks_of(settings, mesh, group.rank, len(blocks.names)))
        stepper = build_torch_optimizer(optimizer, own.model.parameters())
        loss = build_loss("cross_entropy", training, torch_loss.LOSSES, split_cross_entropy, own.classes)
        engine = TorchEngine(own.model, stepper, loss=loss, chunks=own.chunks)
    else:
        xp = import_module(library)
        blocks = split_model(
            built_in_model({**MODELS, **GROUPED}[model], xp, **sizes, dtype="float64"), ModelAxes(tensor=axis)
        )
        own = blocks.build(chunks_of(settings, mesh, group.rank, len(blocks.names)))
        stepper = build_optimizer(optimizer, own.model.named_parameters())
        loss = build_loss("cross_entropy", training, nn_loss.LOSSES, nn_loss.split_cross_entropy, own.classes)
        engine = NnEngine(own.model, stepper, xp, loss=loss, chunks=own.chunks)
    plan = Plan.build(group, engine.model, engine.optimizer, settings, axes=axes, parts=blocks.parts, bucket_bytes=2000)
    synchronizer = Synchronizer(
        plan, engine.model, engine.optimizer, read_gradients=False, clip_norm=0.5, warn=print, division=ModelDivision
    )
    if plan.splits_backward:
        engine.prepare_backward(2, in_halves=True)
    if first:
        synchronizer.state.load_full_state(read(folder / f"step-{first:08d}", group.comm))
    timer, losses = StepTimer(group.traffic), []
    for step in range(first, first + steps):
        inputs, targets = blocks.domain.cut(*samples_of(model, step))
        mine = block(len(inputs), plan.num_readers, plan.axes["data"].rank)
        batch = Batch(inputs[mine], targets[mine], np.arange(len(inputs))[mine], len(inputs), 0, step)
        losses.append(JobStep(engine, synchronizer, timer).run(batch, 0.1, Votes()).sums.means()["loss"])
    return losses, synchronizer, engine.model


def chunks_of(settings: Parallel, mesh: Mesh, rank: int, num_blocks: int) -> dict[int, range] | None:
    """The blocks of this rank's stage."""
    stages = mesh.axes["pipeline"]
    if stages == 1:
        return None
    placement = schedule_of(settings, stages, stages).placement
    ranges = [range(num_blocks)[its] for its in blocks_of(num_blocks, placement.num_chunks)]
    return {chunk: ranges[chunk] for chunk in placement.chunks_of(mesh.coordinates(rank)["pipeline"])}


def weights_of(model: Any) -> dict[str, np.ndarray]:
    return {name: on_host(getattr(its, "value", its)) for name, its in model.named_parameters()}


def assert_trains_as_serial(group: Group, library: str, model: str, settings: dict[str, Any]) -> None:
    """With every number of ranks that can share out layers."""
    losses, _, serial = train(Group(Solo()), library, model, load_parallel({}))
    expected = weights_of(serial)
    num_ranks = group.size // settings.get("pipeline", 1)
    for size in (its for its in range(2, num_ranks + 1) if num_ranks % its == 0):
        found_losses, synchronizer, own = train(group, library, model, load_parallel({"tensor": size, **settings}))
        np.testing.assert_allclose(found_losses, losses, rtol=1e-11)
        parts = synchronizer.plan.parts
        with synchronizer.state.consensus():
            for name, array in weights_of(own).items():
                whole = expected[name]
                part = read_part(whole.__getitem__, parts[name]) if name in parts else whole
                np.testing.assert_allclose(array, part, rtol=1e-10, atol=1e-12, err_msg=name)
            synchronizer.state.weights_sha256()  # raises where ranks hold other bits of the same weights
        synchronizer.plan.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.many_cases
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    "settings", [{}, {"gradient_sync": "replicated"}, {"shard": "optimizer"}, {"shard": "gradients"}], ids=str
)
def test_layers_in_parts_train_as_whole_ones(group: Group, library: str, model: str, settings: dict[str, Any]) -> None:
    assert_trains_as_serial(group, library, model, settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["torch", "numpy"])
def test_one_rank_may_add_up_for_all(group: Group, library: str) -> None:
    assert_trains_as_serial(group, library, "tied", {"tensor_communication": "central"})


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize("settings", [{}, {"shard": "gradients", "sequence_parallel": True}], ids=str)
def test_two_ranks_share_keys_and_values(group: Group, library: str, settings: dict[str, Any]) -> None:
    """Each makes a part of their gradients; two others have other keys. Two ranks alone have one head of them each."""
    assert_trains_as_serial(group, library, "grouped", settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["torch", "numpy", "cupy"])
@pytest.mark.parametrize("model", ["transformer", "tied"])
@pytest.mark.many_cases
def test_ranks_share_out_the_positions_between_layers(group: Group, library: str, model: str) -> None:
    """CuPy is the stand-in."""
    assert_trains_as_serial(group, library, model, {"sequence_parallel": True})


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy"])
def test_stages_hand_on_the_positions_of_each_rank(group: Group, library: str) -> None:
    settings = {"pipeline": 2, "schedule": "zero_bubble", "sequence_parallel": True}
    assert_trains_as_serial(group, library, "tied", settings)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("model", ["odd", "transformer"])
def test_on_a_gpu_they_do_too(group: Group, model: str) -> None:
    """CuPy is the stand-in."""
    assert_trains_as_serial(group, "cupy", model, {"gradient_sync": "replicated"})


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize("model", ["mlp", "multi_query", "tied"])
@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
@pytest.mark.many_cases
def test_ranks_share_out_the_layers_of_a_stage(group: Group, library: str, model: str, schedule: str) -> None:
    """Also where a stage ends between two layers that have parts."""
    assert_trains_as_serial(group, library, model, {"pipeline": 2, "schedule": schedule})


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("library", ["torch", "numpy"])
@pytest.mark.parametrize(
    "ways", [({"tensor": 0}, {}), ({}, {"tensor": 0}), ({"tensor": 0}, {"tensor": 0, "shard": "optimizer"})], ids=str
)
@pytest.mark.many_cases
def test_a_checkpoint_goes_on_with_any_parts(
    group: Group, tmp_path: Path, library: str, ways: tuple[dict[str, Any], dict[str, Any]]
) -> None:
    """Weights and momentum; and its hash is that of whole weights."""
    folder = group.comm.gather_objects(tmp_path)[0]
    _, _, serial = train(Group(Solo()), library, "multi_query", load_parallel({}))
    for first, way in ((0, ways[0]), (2, ways[1])):
        settings = load_parallel({"data": 0 if "tensor" not in way else 1, **way})
        _, synchronizer, _ = train(group, library, "multi_query", settings, first, 2, folder)
        with synchronizer.state.full_state() as segments:
            path = save(group.comm, Folder(folder), first + 2, {}, shards(group.comm, segments))
        checkpoint = read(path, group.comm)
        with synchronizer.state.consensus():
            arrays = [(name, checkpoint.read(f"model/{name}")) for name in checkpoint.names("model")]
            expected = sha256(Solo(), [Segment(name, its.shape, 0, its) for name, its in arrays])
            assert synchronizer.state.weights_sha256() == expected
        stored = [its for name, its in checkpoint.arrays.items() if name.startswith("optimizer/")]
        assert all(
            sum(prod(cut.stop - cut.start for cut in part.slices) for part in its.parts) == prod(its.shape)
            for its in stored
        )
        synchronizer.plan.close()
    for name, array in weights_of(serial).items():
        np.testing.assert_allclose(checkpoint.read(f"model/{name}"), array, rtol=1e-10, atol=1e-12, err_msg=name)


@pytest.mark.mpi(min_size=2)
def test_a_loop_of_your_own_says_which_layers(group: Group) -> None:
    model = make_model()
    with pytest.raises(SettingsError, match="needs placements of the layers"):
        distribute(model, torch.optim.SGD(model.parameters()), group=group, tensor=group.size)


@pytest.mark.mpi(min_size=2)
def test_ranks_must_update_the_same_of_what_all_hold(group: Group) -> None:
    """Of parts of layers each may update another number."""
    buckets = [Bucket(None, None, names=["whole"]), Bucket(None, None, names=["part"])]
    same, other = slice(0, 4), slice(0, 4 + group.rank)
    parts = {"part": (Part.of(8, group.size, group.rank),)}
    TensorGradients(group, SimpleNamespace(buckets=buckets, owned=[same, other]), parts)
    with pytest.raises(SettingsError, match=r"use a parallel.tensor that divides the number of ranks on each node"):
        TensorGradients(group, SimpleNamespace(buckets=buckets, owned=[other, same]), parts)
