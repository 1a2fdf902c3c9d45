"""A checkpoint of any ranks, however they shared the work, is continued by any others as if nothing had been."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.saved_state import SavedState
from support.several_nodes import NodesOfOne, SeveralNodes
from support.small_job import SAMPLES, learnable_batch, loss_of, make_model
from support.trainers import trainer_of

from hpctrain import Group
from hpctrain.checkpoint import snapshot
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import read
from hpctrain.comm.solo import Solo
from hpctrain.job.load import load_job, load_parallel
from hpctrain.launch.world import World
from hpctrain.layout.blocks import block
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.nn.linear import Linear
from hpctrain.nn.loss import cross_entropy
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import Segment, sha256, shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.train.resume import resume
from hpctrain.train.trainer import Trainer

STEPS = 2  # before the checkpoint, and after it

# Those whose steps are those of one process.
WAYS: dict[str, dict[str, Any]] = {
    "node_shared": {},
    "replicated": {"gradient_sync": "replicated"},
    "optimizer": {"shard": "optimizer"},
    "gradients": {"shard": "gradients"},
    "parameters": {"shard": "parameters"},
    "hybrid": {"shard": "gradients", "shard_group": "node"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server", "num_servers": 1},
    "hashed": {"strategy": "parameter_server", "num_servers": 1, "keys": "hash"},
}


class TorchJob:
    """Layers of torch, with its Adam."""

    def __init__(self) -> None:
        self.model = make_model()
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-2)

    def step(self, number: int, mine: slice, scale: float) -> None:
        inputs, targets = (part[mine] for part in learnable_batch(number))
        self.optimizer.zero_grad()
        (loss_of(self.model, inputs, targets) * len(inputs) * scale / SAMPLES).backward()
        self.optimizer.step()

    def weights(self) -> dict[str, np.ndarray]:
        return {name: parameter.detach().numpy() for name, parameter in self.model.named_parameters()}


class NnJob:
    """Layers of our own, with our Adam."""

    def __init__(self) -> None:
        random = np.random.default_rng(0)
        self.model = Sequential([Linear(np, 5, 16, "float64"), Linear(np, 16, 3, "float64")])
        for _, parameter in self.model.named_parameters():
            parameter.value[...] = random.normal(size=parameter.value.shape)
        self.optimizer = Adam(self.model.named_parameters(), lr=1e-2)

    def step(self, number: int, mine: slice, scale: float) -> None:
        inputs, targets = (part.numpy()[mine] for part in learnable_batch(number))
        self.optimizer.zero_grad()
        _, gradient, _ = cross_entropy(np, self.model.forward(inputs), targets)
        self.model.backward(gradient * (scale / SAMPLES))
        self.optimizer.step()

    def weights(self) -> dict[str, np.ndarray]:
        return {name: parameter.value for name, parameter in self.model.named_parameters()}


JOBS = {"torch": TorchJob, "numpy": NnJob}


def some_steps(group: Group, job: TorchJob | NnJob, way: str, bucket_bytes: int, first: int, folder: Path) -> None:
    """Go on from the checkpoint after step `first`, if that is not the beginning, and write the next one."""
    plan = Plan.build(group, job.model, job.optimizer, load_parallel(WAYS[way]), bucket_bytes=bucket_bytes)
    synchronizer = Synchronizer(
        plan,
        job.model,
        job.optimizer,
        read_gradients=False,
        clip_norm=0.0,
        warn=lambda text: None,
        division=ModelDivision,
    )
    if first:
        checkpoint = read(folder / f"step-{first:08d}", group.comm)
        synchronizer.state.load_full_state(checkpoint)
        weights = [(name, checkpoint.read(f"model/{name}")) for name in checkpoint.names("model")]
        with synchronizer.state.consensus():
            assert synchronizer.state.weights_sha256() == sha256(
                Solo(), [Segment(name, its.shape, 0, its) for name, its in weights]
            )
    for number in range(first, first + STEPS):
        job.step(number, block(SAMPLES, group.size, group.rank), group.size)
    with synchronizer.state.full_state() as segments:
        save(group.comm, Folder(folder), first + STEPS, {}, shards(group.comm, segments))


ways = st.tuples(st.sampled_from(list(WAYS)), st.integers(1, 4), st.integers(1, 3), st.sampled_from([1, 300, 10**6]))


@pytest.mark.parametrize("engine", JOBS)
@given(before=ways, after=ways)
def test_any_way_goes_on_from_any_other(
    group: Group, tmp_path_factory: pytest.TempPathFactory, engine: str, before: tuple, after: tuple
) -> None:
    folder = group.comm.gather_objects(tmp_path_factory.mktemp("any"))[0]
    serial = JOBS[engine]()
    for number in range(2 * STEPS):
        serial.step(number, slice(None), 1.0)
    for first, (way, size, nodes, bucket_bytes) in ((0, before), (STEPS, after)):
        if engine == "numpy" and way == "parameters":
            way = "gradients"  # these steps are no job, which alone gathers weights of our own layers
        comm = group.comm.split(int(group.rank >= size), group.rank)
        if group.rank < size:
            placed = Group(SeveralNodes(comm, min(nodes, comm.size)))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(snapshot, "SHARE_BYTES", 500)  # several ranks write what they all hold
                patch.setattr(os, "fsync", lambda file: None)  # no power fails here
                some_steps(placed, JOBS[engine](), way, bucket_bytes, first, folder)
            placed.close()
        group.barrier()
    found = read(folder / f"step-{2 * STEPS:08d}", group.comm)
    for name, expected in serial.weights().items():
        np.testing.assert_allclose(found.read(f"model/{name}"), expected, rtol=1e-10, atol=1e-12)


# Of whole jobs. "2": the smallest number of ranks above 1 that the world can be cut into.
MESHES = {
    "stages": ["parallel.pipeline=2"],
    "stages, sharded": ["parallel.pipeline=2", "parallel.shard=parameters"],
    "layers": ["parallel.tensor=2"],
    "layers, sharded": ["parallel.tensor=2", "parallel.shard=optimizer"],
    "parameters": ["parallel.shard=parameters"],
    "servers": ["parallel.strategy=parameter_server"],
}
REPLICAS = {
    "gossip": ["parallel.strategy=gossip"],
    "tracking": ["parallel.strategy=gossip", "parallel.gossip=gradient_tracking"],
    "local_sgd": ["parallel.strategy=local_sgd", "parallel.sync_every=2"],
    "diloco": ["parallel.strategy=diloco", "parallel.sync_every=2"],
}


def make_trainer(world: World, repository: Path, folder: Path, settings: list[str], steps: int) -> Trainer:
    """All ranks of the world, with a small job."""
    small = ["model.kind=mlp", "model.hidden=[12,6,12]", "training.dtype=float64", "training.batch_size=72"]
    small += [f"training.max_steps={steps}", "training.evaluate_every=0", "schedule.name=constant"]
    degree = next((its for its in (2, 3) if world.group.size % its == 0), 1)
    if degree > 1 and "parallel.pipeline=2" in settings:
        small.append(f"parallel.cut={[4, 7][: degree - 1]}")  # else the model is timed
    job = load_job(
        repository / "jobs" / "digits_cnn.toml", [*small, *(its.replace("=2", f"={degree}") for its in settings)]
    )
    return trainer_of(job, world, folder)


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("number", range(16))
def test_any_job_goes_on_from_any_other(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """It has the state of the checkpoint, and where its steps are exact makes those that one process would make."""
    monkeypatch.setattr(os, "fsync", lambda file: None)
    random, folder = Random(number), world.group.comm.gather_objects(tmp_path)[0]
    ways = {**MESHES, **REPLICAS}
    # Each way comes first in some case, and second in another.
    first, second = (
        [*ways][(number * factor + shift) % len(ways)] for factor, shift in ((1, 0), (3, number // len(ways) + 1))
    )
    engine = [f"model.engine={random.choice(['numpy', 'torch'])}"]
    sizes = [world.group.size, random.randint(1, world.group.size)]
    random.shuffle(sizes)
    for way, size, steps in ((first, sizes[0], STEPS), (second, sizes[1], 2 * STEPS)):
        part = world.group.split(int(world.group.rank >= size))
        if world.group.rank < size:
            here = replace(world, group=part, comm=part.comm)
            trainer = make_trainer(here, repository, folder, [*engine, *ways[way]], steps)
            if way == second and steps > STEPS:
                checkpoint = read(folder / "checkpoints" / f"step-{STEPS:08d}", part.comm)
                resume(trainer, checkpoint)
                for name, found in SavedState.of(part, trainer.synchronizer).values.items():
                    np.testing.assert_allclose(
                        found, checkpoint.read(name), rtol=1e-14, err_msg=f"{first}, {second}: {name}"
                    )
            trainer.fit()
            trainer.plan.close()
        part.close()
        world.group.barrier()
    if world.group.rank == 0 and second in MESHES:
        alone = replace(world, group=world.group.alone())
        serial = make_trainer(alone, repository, tmp_path / "serial", engine, 2 * STEPS)
        resume(serial, read(folder / "checkpoints" / f"step-{STEPS:08d}", Solo()))
        serial.fit()
        found = read(folder / "checkpoints" / f"step-{2 * STEPS:08d}", Solo())
        for name, expected in SavedState.of(serial.plan.world, serial.synchronizer).values.items():
            np.testing.assert_allclose(
                found.read(name), expected, rtol=1e-9, atol=1e-12, err_msg=f"{first}, {second}: {name}"
            )
    world.group.barrier()


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("compression", ["powersgd", "random_k"])
def test_compression_errors_of_nodes_are_kept_only_on_the_same_nodes(
    world: World, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compression: str
) -> None:
    """Elsewhere, only some of the ranks that compress a bucket would have its state: `random_k` would sum others."""
    monkeypatch.setattr(os, "fsync", lambda file: None)
    folder, comm = world.group.comm.gather_objects(tmp_path)[0], world.group.comm
    saved = folder / "first" / "checkpoints" / f"step-{STEPS:08d}"

    def run(name: str, placed: Group, steps: int, *, resumes: bool = False) -> tuple[str, tuple[str, ...]]:
        here = replace(world, group=placed, comm=placed.comm)
        ratio = ["parallel.compression_ratio=0.01"] if compression == "random_k" else []
        trainer = make_trainer(here, repository, folder / name, [f"parallel.compression={compression}", *ratio], steps)
        notes = resume(trainer, read(saved, placed.comm)) if resumes else ()
        trainer.fit()
        with trainer.synchronizer.state.consensus():
            found = trainer.synchronizer.state.weights_sha256()  # raises if ranks differ
        trainer.plan.close()
        placed.close()
        return found, notes

    def two_nodes() -> Group:
        return Group(SeveralNodes(comm.split(0, comm.rank)))

    run("first", two_nodes(), STEPS)
    assert run("again", two_nodes(), 2 * STEPS, resumes=True) == run("unbroken", two_nodes(), 2 * STEPS)
    for name, others in (("apart", NodesOfOne), ("together", lambda its: its)):
        _, notes = run(name, Group(others(comm.split(0, comm.rank))), 2 * STEPS, resumes=True)
        assert notes == (
            "continues with compression errors of zero: those of the checkpoint belong to other ranks or nodes",
        )


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("engine", JOBS)
@pytest.mark.parametrize("mesh", ["parallel.pipeline=2", "parallel.tensor=2", "training.accumulate=3"])
def test_nodes_that_compress_linearly_train_like_ranks_that_do(
    world: World, repository: Path, tmp_path: Path, engine: str, mesh: str
) -> None:
    folder, comm, found = world.group.comm.gather_objects(tmp_path)[0], world.group.comm, []
    for sync in ("auto", "replicated"):
        placed = Group(NodesOfOne(comm.split(0, comm.rank)))
        settings = [f"model.engine={engine}", "parallel.compression=powersgd", f"parallel.gradient_sync={sync}", mesh]
        settings += ["parallel.order=[tensor]"] if "tensor" in mesh else []
        here = replace(world, group=placed, comm=placed.comm)
        trainer = make_trainer(here, repository, folder / sync, settings, STEPS)
        assert trainer.plan.gradient_sync.has_node_state == (sync == "auto")
        trainer.fit()
        found.append(SavedState.of(placed, trainer.synchronizer).values)
        trainer.plan.close()
        placed.close()
    for name, expected in found[1].items():
        np.testing.assert_allclose(found[0][name], expected, rtol=1e-7, atol=1e-10, err_msg=name)


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("way", ["strategy=central", "strategy=parameter_server", "shard=optimizer"])
def test_nodes_continue_with_the_compression_errors_of_single_ranks(
    world: World, repository: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """`random_k` is linear, so it does not matter who compresses. The third start finds the errors of nodes."""
    monkeypatch.setattr(os, "fsync", lambda file: None)
    comm, settings = world.group.comm, [f"parallel.{way}", "parallel.compression=random_k"]
    settings.append("parallel.compression_ratio=0.01")

    def run(name: str, num_nodes: int, first: int, last: int) -> dict[str, np.ndarray]:
        placed = Group(SeveralNodes(comm.split(0, comm.rank), num_nodes))
        trainer = make_trainer(
            replace(world, group=placed, comm=placed.comm), repository, folder / name, settings, last
        )
        if first:
            assert resume(trainer, read(folder / name / "checkpoints" / f"step-{first:08d}", placed.comm)) == ()
        trainer.fit()
        found = SavedState.of(placed, trainer.synchronizer).values
        trainer.plan.close()
        placed.close()
        return found

    run("broken", 1, 0, STEPS)
    run("broken", 2, STEPS, 2 * STEPS)
    torch.testing.assert_close(run("broken", 2, 2 * STEPS, 3 * STEPS), run("unbroken", 1, 0, 3 * STEPS))
