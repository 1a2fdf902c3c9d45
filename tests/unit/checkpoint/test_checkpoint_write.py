"""A rank writes and verifies a large state as several files at a time."""

from __future__ import annotations

import threading

import numpy as np
import pytest
from support.threads_world import run

from hpctrain.checkpoint import reader, snapshot, staging
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.write import DraftFile
from hpctrain.comm.solo import Solo
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import Shard, whole
from hpctrain.parallel.state import Segment
from hpctrain.run.saving.save_layout import SaveLayout
from hpctrain.security.cipher import SecretKey

ARRAYS = {
    "model/long_rows": np.arange(3 * 5 * 701.0).reshape(3, 5, 701),
    "model/strided": np.arange(9000, dtype=np.float32).reshape(90, 100).T,
    "model/big_endian": np.arange(999, dtype=">i2"),
    "model/empty": np.zeros((0, 3)),
    "model/number": np.array(7),
    "optimizer/flags": np.arange(11) % 2 == 0,
}


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    monkeypatch.setattr(snapshot, "SHARE_BYTES", 1000)
    monkeypatch.setattr(snapshot, "FILE_BYTES", 4000)
    monkeypatch.setattr(staging, "ROUND_BYTES", 2**14)
    monkeypatch.setattr(reader, "_SERIAL_BYTES", 0)


def save_arrays(comm, storage, arrays):
    everyone = tuple(range(comm.size))
    held = [(Shard(name, array.shape, whole(array.shape), everyone), array) for name, array in arrays.items()]
    return save(comm, storage, 1, {}, held)


@pytest.mark.parametrize(
    ("ranks", "is_encrypted"), [(1, False), (3, False), pytest.param(2, True, marks=pytest.mark.outside_core)]
)
def test_arrays_come_back_from_several_files_of_each_rank(tmp_path, ranks, is_encrypted):
    key = SecretKey.new() if is_encrypted else None
    path = run(ranks, lambda comm: save_arrays(comm, Folder(tmp_path, key), ARRAYS))[0]
    assert ranks < len([*path.glob("model-*")]) <= 8 * ranks
    checkpoint = reader.read(path, Solo(), key)
    for name, array in ARRAYS.items():
        np.testing.assert_array_equal(checkpoint.read(name), array)


def test_the_files_of_one_array_are_hashed_at_the_same_time(tmp_path, monkeypatch):
    everyone, met = threading.Barrier(8, timeout=60), []
    write, verify = DraftFile.write, reader.Checkpoint._verify_file

    def writing(file, content):
        if isinstance(content, memoryview):
            met.append(everyone.wait())
        write(file, content)

    def verifying(checkpoint, file, copy):
        if file.startswith("model"):
            met.append(everyone.wait())
        return verify(checkpoint, file, copy)

    monkeypatch.setattr(snapshot, "own_cores", lambda: range(8))
    monkeypatch.setattr(DraftFile, "write", writing)
    monkeypatch.setattr(reader.Checkpoint, "_verify_file", verifying)
    path = save_arrays(Solo(), Folder(tmp_path), {"model/table": np.ones(2**13)})
    assert {*met} == {*range(8)}
    met.clear()
    damaged = path / "model-00005-of-00008.safetensors"
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"x")
    with pytest.raises(CheckpointError, match=f"{damaged.name} is damaged"):
        reader.read(path, Solo())
    assert sorted(met) == [*range(8)]


def test_the_layout_follows_state_that_appears_on_one_rank():
    def files_of_saves(comm):
        layout, files = SaveLayout(), []
        for holders in ([1], [1], [0, 1], [0]):
            segments = [Segment("optimizer/a", (2,), comm.rank, np.ones(1))] if comm.rank in holders else []
            files.append("".join(layout.snapshot(comm, segments).files).removesuffix(".safetensors"))
        return files

    assert run(2, files_of_saves) == [
        ["", "", "optimizer-00001-of-00002", "optimizer"],
        ["optimizer", "optimizer", "optimizer-00002-of-00002", ""],
    ]
