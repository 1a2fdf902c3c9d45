"""Nodes together read a checkpoint once, on any mesh, and still verify it first. One node has its page cache."""

from __future__ import annotations

import errno
import io
import os
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.result_tasks import command
from torch import nn

import hpctrain
from hpctrain.checkpoint import node_copy, snapshot
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import newest
from hpctrain.errors import MemoryShortage
from hpctrain.layout.blocks import block
from hpctrain.layout.shards import Shard
from hpctrain.run import lifecycle
from hpctrain.run.start.load import load_continued
from hpctrain.security.cipher import SecretKey
from hpctrain.train.run import run_job, run_of

QUIET = ("run.curves=false", "run.progress=none")
ROWS = np.arange(512 * 1024, dtype=np.float32).reshape(512, 1024)


class CountedFile(io.FileIO):
    def readinto(self, buffer):
        length = super().readinto(buffer)
        self.counts[self.name] += length
        return length


@pytest.fixture
def reads(group, monkeypatch):
    """`reads()`: for each file of arrays, the ranks that have opened it, and the bytes read over its size."""
    counts, original = Counter(), Folder.open

    def counted(storage, name, file):
        if not file.endswith(".safetensors"):
            return original(storage, name, file)
        opened = CountedFile(storage.path / name / file)
        opened.counts = counts
        counts[opened.name] += 0
        return io.BufferedReader(opened, 64)

    def taken():
        of_all = group.comm.gather_objects(dict(counts))
        counts.clear()
        found = {path: [of_rank[path] for of_rank in of_all if path in of_rank] for path in set().union(*of_all)}
        return {path.name: (len(read), sum(read) / path.stat().st_size) for path, read in found.items()}

    monkeypatch.setattr(Folder, "open", counted)
    monkeypatch.setattr(os, "fsync", lambda file: None)
    monkeypatch.setattr(snapshot, "SHARE_BYTES", 2**12)
    monkeypatch.setattr(node_copy, "_SMALLEST_BLOCK_BYTES", os.sysconf("SC_PAGESIZE"))
    return taken


def assert_read_once(reads):
    found = reads()
    assert found
    assert found == dict.fromkeys(found, (1, 1.0))


def assert_resumed_with_one_read(nodes, reads):
    if nodes.num_nodes > 1:
        assert_read_once(reads)
    else:  # once for the checksum, and at most once by each rank; headers are read again
        of_model = [times for file, (_, times) in reads().items() if not file.startswith("tracked")]
        assert max(of_model, default=0) < nodes.size + 2


def own_rows(group):
    return block(len(ROWS), group.size, group.rank), slice(0, 1024)


def save_rows(group, storage, step):
    box = own_rows(group)
    names = ("model/first", "model/second", "optimizer/first/mean")
    save(
        group.comm,
        storage,
        step,
        {},
        [(Shard(name, ROWS.shape, box, (group.rank,)), ROWS[box] + step) for name in names],
    )


def job(world, group, folder, *settings):
    own = ("run.resume=auto", f"run.dir={folder}", "optimizer.name=adam", "model.kind=mlp", "model.hidden=[48,48,48]")
    loaded = load_continued(None, [*QUIET, *own, "checkpoint.keep=9", *settings], group.size, by_mpi=True)
    group.comm.idle_barrier()
    run_job(run := run_of(loaded.job, replace(world, group=group, comm=group.comm)), loaded)
    return run


def slow(*values):
    return [pytest.param(*value, marks=pytest.mark.slow) for value in values]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("saved", "resumed"),
    [
        ("parallel.shard=parameters training.ema=0.5", "parallel.shard=none parallel.gradient_sync=replicated"),
        *slow(
            ("", "parallel.tensor=2 parallel.shard=optimizer"),
            ("training.ema=0.5", ""),
            ("", "parallel.shard=parameters"),
            ("", "parallel.pipeline=2 parallel.cut=[4]"),
            ("model.engine=numpy", ""),
            ("model.engine=numpy", "parallel.shard=parameters"),
            ("model.engine=numpy", "parallel.tensor=2"),
            ("model.kind=cnn", "parallel.shard=gradients training.precision=bf16_mixed"),
            ("parallel.strategy=local_sgd parallel.sync_every=3", ""),
            ("parallel.compression=powersgd", ""),
            ("parallel.strategy=parameter_server", ""),
            ("parallel.strategy=central", ""),
        ),
    ],
)
def test_a_job(world, nodes, folder, reads, saved, resumed):
    if nodes.size % 2:
        resumed = resumed.replace("parallel.tensor=2", "").replace("parallel.pipeline=2 parallel.cut=[4]", "")
    if "tensor" in resumed:
        resumed += " parallel.order=[tensor,domain,experts,data,pipeline]"
    job(world, nodes, folder, "training.max_steps=2", *saved.split())
    run = job(world, nodes, folder, "training.max_steps=3", *saved.split(), *resumed.split())
    assert run.info.first_step == 2
    assert_resumed_with_one_read(nodes, reads)


@pytest.mark.slow
@pytest.mark.parametrize("use", ["initial_weights", "evaluate"])
def test_only_the_weights(world, nodes, folder, reads, use):
    job(world, nodes, folder / "first", "training.max_steps=1", "training.ema=0.5")
    if use == "evaluate":
        assert command(replace(world, group=nodes, comm=nodes.comm), "evaluate", folder / "first") == 0
    else:
        job(world, nodes, folder / "second", "training.max_steps=1", f"training.initial_weights={folder / 'first'}")
    for file, (ranks, times) in reads().items():
        assert ranks == 1
        assert (
            1 < times < 1.2 if file.startswith("optimizer") else times == 1
        )  # its header is parsed after the checksum


class WithExtraState(nn.Linear):
    def get_extra_state(self):
        return {"version": 1}

    def set_extra_state(self, state):
        pass


def script(folder, epochs, layer=nn.Linear, set_up=lambda model: None):
    torch.manual_seed(0)
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model = nn.Sequential(layer(6, 256), nn.BatchNorm1d(256), nn.Linear(256, 128)).to(run.device)
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=run.world)
        run.track(model=model, optimizer=optimizer, common=np.ones(9000), own=np.full(9000, run.world.rank))
        set_up(model)
        loader = run.loader(torch.utils.data.TensorDataset(torch.randn(24, 6)), 24)
        for _ in run.epochs(epochs):
            for (inputs,) in loader:
                optimizer.zero_grad()
                model(inputs.to(run.device)).square().mean().backward()
                optimizer.step()
        weights = model[2].weight.detach().clone()
    hpctrain.close(model)
    return weights


@pytest.fixture
def placed(world, nodes, monkeypatch):
    monkeypatch.setattr(lifecycle, "joined_world", lambda: replace(world, group=nodes, comm=nodes.comm))


@pytest.mark.parametrize("layer", [nn.Linear, *slow([WithExtraState])])
def test_a_script(placed, nodes, folder, reads, layer):
    script(folder / "run", 1, layer)
    resumed = script(folder / "run", 2, layer)
    assert_resumed_with_one_read(nodes, reads)
    assert torch.equal(resumed, script(folder / "undisturbed", 2, layer))


@pytest.mark.slow
def test_what_the_set_up_changes_is_still_undone(placed, folder):
    script(folder / "run", 1)
    resumed = script(folder / "run", 2, set_up=lambda model: model[2].weight.data.neg_())
    assert torch.equal(resumed, script(folder / "undisturbed", 2))


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_node_gets_only_its_part_and_frees_what_is_read(apart, folder, reads, is_encrypted):
    storage = Folder(folder, apart.comm.gather_objects(SecretKey.new())[0] if is_encrypted else None)
    save_rows(apart, storage, 1)
    checkpoint, _ = newest(storage, apart.comm, apart.node_comm)
    box = block(len(ROWS), apart.size, (apart.rank + 1) % apart.size), slice(0, 1024)
    checkpoint.prefetch((name, box) for name in checkpoint.arrays)
    for number, name in enumerate(checkpoint.arrays):
        assert checkpoint.bytes_on_node < (3 - number) * ROWS[box].nbytes + 2**16
        np.testing.assert_array_equal(checkpoint.read(name, box), ROWS[box] + 1)
    assert checkpoint.bytes_on_node < 2**16
    assert all(ranks == 1 and 1 <= times < 1.1 for ranks, times in reads().values())
    # What was not announced, or is read again, comes from the files.
    np.testing.assert_array_equal(checkpoint.read("model/first"), ROWS + 1)


def test_a_damaged_checkpoint_is_skipped_on_all_ranks(nodes, folder, reads):
    for step in (1, 2):
        save_rows(nodes, Folder(folder), step)
    if nodes.rank == 0:
        file = max(folder.glob("step-00000002/optimizer*"))
        file.write_bytes(file.read_bytes()[:-1] + b"x")
    checkpoint, (problem,) = newest(Folder(folder), nodes.comm, nodes.node_comm)
    assert "its SHA-256 differs from the manifest" in problem
    checkpoint.prefetch([("optimizer/first/mean", None)])
    np.testing.assert_array_equal(checkpoint.read("optimizer/first/mean"), ROWS + 1)
    assert {ranks for ranks, _ in reads().values()} <= {1, 2}


@pytest.mark.parametrize("shortage", ["at the start", "later", "full"])
def test_without_memory_ranks_read_the_files(apart, folder, monkeypatch, shortage):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    save_rows(apart, Folder(folder), 1)
    is_short = apart.rank == 0
    if is_short and shortage == "at the start":
        monkeypatch.setattr(node_copy, "free_memory", lambda: 2**20 // apart.size)
    if is_short and shortage == "full":
        monkeypatch.setattr(os, "pwrite", full)
    checkpoint, _ = newest(Folder(folder), apart.comm, apart.node_comm)
    if is_short:
        monkeypatch.setattr(node_copy, "free_memory", lambda: 2**20)
    checkpoint.prefetch([("model/first", None)])
    np.testing.assert_array_equal(checkpoint.read("model/first"), ROWS + 1)
    if apart.size > 1 or shortage != "later":
        assert "a second time" in checkpoint.notes[0]
        assert checkpoint.bytes_on_node == 0


@pytest.mark.mpi(min_size=2)
def test_the_checkpoint_gives_way_to_data_that_need_its_memory(world, apart, folder, monkeypatch):
    def check_memory(*_):
        if not refused:
            refused.append(True)
            raise MemoryShortage("the data do not fit")

    refused = []
    job(world, apart, folder, "training.max_steps=1")
    monkeypatch.setattr("hpctrain.data.open.check_memory", check_memory)
    run = job(world, apart, folder, "training.max_steps=2")
    assert (run.info.first_step, run.checkpoint.bytes_on_node) == (1, 0)
    assert run.checkpoint.notes[0].endswith("a second time: the data need the memory")


@pytest.mark.mpi(min_size=2)
def test_a_rank_may_read_alone_and_after_others_have_released_it(nodes, folder, reads):
    everyone = tuple(range(nodes.size))
    held = Shard("tracked/rows/value", ROWS.shape, (slice(0, 512), slice(0, 1024)), everyone), ROWS
    save(nodes.comm, Folder(folder), 1, {}, [held])
    checkpoint, _ = newest(Folder(folder), nodes.comm, nodes.node_comm)
    if nodes.rank:
        checkpoint.release()
    nodes.barrier()
    if nodes.rank == 0:
        checkpoint.expect_second_read("tracked/rows/value")
        for _ in range(2):
            np.testing.assert_array_equal(checkpoint.read("tracked/rows/value"), ROWS)
    assert_read_once(reads)
    checkpoint.prefetch([])
