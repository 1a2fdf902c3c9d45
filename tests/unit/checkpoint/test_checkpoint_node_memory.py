"""Snapshots are only written to and read from a folder of the user's own."""

import os

import numpy as np
import pytest

from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.snapshot import take_snapshot
from hpctrain.comm.solo import Solo
from hpctrain.layout.shards import Shard


@pytest.mark.parametrize("kind", ["link", "other user"])
def test_a_foreign_folder_is_left_alone(kind, tmp_path, monkeypatch):
    comm, root = Solo(), tmp_path / "supervisor"
    memory = NodeSnapshots(root / "host" / "run", comm, [0])
    snapshot = take_snapshot(comm, [(Shard("values", (4,), (slice(0, 4),), (0,)), np.arange(4.0))])
    assert not memory.why_unusable()
    assert not memory.save(1, {}, [snapshot])
    assert not memory.save(2, {}, [snapshot])
    assert memory.newest(0, pytest.fail)[0].step == 2

    def contents():
        return {file: file.read_bytes() for file in (root / "host" / "run").iterdir()}

    before = contents()
    if kind == "link":
        root.symlink_to(root.rename(tmp_path / "elsewhere"))
    else:
        monkeypatch.setattr(os, "geteuid", lambda: root.stat().st_uid + 1)
    why = f"{root} is a link, or belongs to another user"
    assert memory.why_unusable() == why
    assert memory.newest(0, pytest.fail) == (None, f"no snapshot is used: {why}")
    assert why in memory.save(3, {}, [snapshot])
    assert why in NodeSnapshots(root / "other host" / "run", comm, [0]).save(3, {}, [snapshot])
    assert memory.num_bytes == 0
    memory.remove()
    assert (contents(), os.listdir(root)) == (before, ["host"])
