"""The ranks of a node share one decoded copy of the data, in memory or on a disk, or all do without."""

from __future__ import annotations

import os
import tempfile
import time

import numpy as np
import pytest
from support.trainers import trainer_of

from hpctrain.data.decoded_copy import DecodedCopy
from hpctrain.data.sources.decoded_array import DecodedArray
from hpctrain.job.load import load_job
from hpctrain.run.reporters.reporter import Reporter
from hpctrain.train import node_storage
from hpctrain.train.free_memory import Room
from hpctrain.train.node_storage import NodeStorage
from hpctrain.train.tasks import built_in_task

VALUES = np.arange(64 * 1024, dtype=np.float32).reshape(64, 1024)


def counted(is_encrypted=False):
    starts = []

    def decode(region):
        starts.append(region[0].start)
        time.sleep(0.001)  # so that the ranks meet
        return [VALUES[region]]

    return DecodedArray("x", VALUES.shape, VALUES.dtype, (4, 1024), decode, is_encrypted=is_encrypted), starts


@pytest.fixture
def disk(folder, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setattr(node_storage, "file_system_of", lambda folder: "ext4")
    monkeypatch.setattr(node_storage, "is_on_local_disk", lambda folder: True)
    return folder


@pytest.fixture
def last_rank_has_little_memory(group, monkeypatch):
    if group.rank == group.size - 1:
        monkeypatch.setattr(node_storage, "free_memory", lambda: 1.9 * VALUES.nbytes)


@pytest.mark.parametrize("setting", ["auto", "disk"])
def test_ranks_that_need_the_same_rows_decode_each_piece_once(nodes, disk, setting):
    array, starts = counted()
    num_open = len(os.listdir("/proc/self/fd"))
    copy = DecodedCopy([array], NodeStorage(nodes, setting))
    assert bool(copy.spare_bytes) == (setting == "auto")
    np.testing.assert_array_equal(array[np.arange(64)[::-1]], VALUES[::-1])
    assert sorted(np.concatenate(nodes.node_comm.gather_objects(starts))) == [*range(0, 64, 4)]
    status = os.fstat(array.memory.descriptor)
    assert status.st_nlink == 0  # so a kill leaves nothing
    assert status.st_blocks * 512 >= VALUES.nbytes  # so writing cannot fail
    assert not [*disk.iterdir()]
    copy.release()
    assert len(os.listdir("/proc/self/fd")) <= num_open


@pytest.mark.usefixtures("disk", "last_rank_has_little_memory")
def test_all_take_the_disk_if_one_node_lacks_memory(nodes):
    array, _ = counted()
    copy = DecodedCopy([array], NodeStorage(nodes, "auto"))
    assert array.has_copy
    assert not copy.spare_bytes


@pytest.mark.usefixtures("disk", "last_rank_has_little_memory")
@pytest.mark.parametrize("setting", ["auto", "disk"])
def test_encrypted_data_never_reach_a_disk(nodes, setting):
    array, _ = counted(is_encrypted=True)
    (note,) = DecodedCopy([array], NodeStorage(nodes, setting)).notes
    assert not array.has_copy
    assert "encrypted data are never decoded onto a disk" in note
    assert ("it may take half of the 498 kB of memory" in note) == (setting == "auto")
    assert ("no room" in note) == (setting == "auto")


@pytest.mark.usefixtures("disk")
def test_all_do_without_if_one_rank_cannot_claim_its_part(nodes, monkeypatch):
    if nodes.rank == nodes.size - 1:
        monkeypatch.setattr(node_storage, "claim_at_once", lambda *_: "No space left on device")
    array, _ = counted()
    (note,) = DecodedCopy([array], NodeStorage(nodes, "auto")).notes
    assert not array.has_copy
    assert note.count("No space left on device") == 1


@pytest.mark.parametrize("variable", ["SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU"])
def test_slurms_limit_holds_without_a_control_group(nodes, monkeypatch, variable):
    monkeypatch.delenv("SLURM_MEM_PER_NODE", raising=False)
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "2")
    for mebibytes, fits in (("10", False), ("1000000", True)):
        monkeypatch.setenv(variable, mebibytes)
        array, _ = counted()
        DecodedCopy([array], NodeStorage(nodes, "memory"))
        assert array.has_copy == fits


def test_a_job_that_starts_at_the_same_time_is_noticed(nodes, monkeypatch):
    free_bytes = iter([1e9, 1e3])
    monkeypatch.setattr(node_storage, "free_memory", lambda: next(free_bytes))
    (note,) = DecodedCopy([counted()[0]], NodeStorage(nodes, "memory")).notes
    assert "other processes have taken the free memory" in note


class Losses(Reporter):
    def __init__(self):
        self.values = []

    def on_step(self, record):
        self.values.append(record.loss)


@pytest.fixture
def trainer(world, folder, monkeypatch):
    h5py = pytest.importorskip("h5py")
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)

    def write():
        (folder / "job.toml").touch()
        with h5py.File(folder / "a.h5", "w") as file:
            file.create_dataset("x", data=np.sin(VALUES), chunks=(5, 100), compression="gzip")
            file["label"] = np.arange(64) % 2

    world.ranks.once(write)
    common = ["data.source=hdf5", f"data.path={folder}/a.h5", "model.kind=mlp", "model.engine=numpy"]
    common += ["model.hidden=[24]", "training.max_steps=5", "training.batch_size=24"]
    return lambda name, *settings: trainer_of(load_job(folder / "job.toml", [*common, *settings]), world, folder / name)


def losses(trainer):
    trainer.run.reporters = [reporter := Losses()]
    trainer.fit()
    return reporter.values


@pytest.mark.parametrize("setting", ["training.reproducible=false", "training.reproducible=true"])
def test_losses_keep_their_bits(trainer, group, setting):
    settings = [setting, *([f"training.micro_batches={group.size}"] if "true" in setting else [])]
    with_copy = trainer("copy", *settings)
    assert with_copy.data.decoded_copy.spare_bytes
    assert losses(with_copy) == losses(trainer("plain", *settings, "data.decoded_copy=none"))


def test_the_copy_gives_way_to_a_model_that_needs_its_memory(trainer, group, monkeypatch):
    expected = losses(trainer("roomy"))
    monkeypatch.setattr(built_in_task, "agreed_room", lambda *_: Room(1e9, group.local_size, 250e3))
    tight = trainer("tight")
    assert not tight.data.decoded_copy.spare_bytes
    assert any("the model needs the memory" in note for note in tight.run.reports.notes)
    assert losses(tight) == expected
