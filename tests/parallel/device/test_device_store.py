"""The stores at which torch's process groups meet."""

from pathlib import Path

import pytest
from torch.distributed import FileStore

from hpctrain.collectives.device import torch_store


def test_stores_of_a_node_are_separate_and_have_no_port(group):
    first, second = (torch_store.common_store(group.comm, 1) for _ in range(2))
    first.set(str(group.rank), "here")
    assert first.get(str(group.size - 1 - group.rank)) == b"here"
    assert not second.check([str(group.rank)])
    assert isinstance(first.underlying_store, FileStore)


@pytest.mark.mpi(min_size=2)
def test_ranks_in_containers_of_their_own_meet_on_loopback(group, monkeypatch):
    if group.rank == 1:
        monkeypatch.setattr(torch_store, "_open_for_good", lambda *_: (-1, "another file"))
    store = torch_store.common_store(group.comm, 1)
    store.set(str(group.rank), "here")
    assert store.get("1") == b"here"
    assert f"0100007F:{store.port:04X} 00000000:0000 0A" in Path("/proc/net/tcp").read_text()
    group.comm.idle_barrier()
