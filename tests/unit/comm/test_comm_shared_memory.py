"""Memory that ranks share, or one message on all of them that says why not."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.comm import shared_memory
from hpctrain.comm.local import rendezvous
from hpctrain.comm.local.communicator import LocalCommunicator
from hpctrain.comm.shared_memory import shared_segments
from hpctrain.comm.window import SharedLocks
from hpctrain.errors import EnvironmentProblem, SharedMemoryError


def test_all_ranks_learn_that_one_cannot_map_it(on_ranks: Callable) -> None:
    def work(comm: LocalCommunicator) -> str:
        def mapping(descriptor: int, shared: np.ndarray) -> np.ndarray:
            if comm.rank == 1:
                raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
            return shared

        with pytest.raises(SharedMemoryError) as caught:
            shared_segments(comm, 2**20, "weights", view=mapping)
        return str(caught.value)

    (words,) = {*on_ranks(3, work)}
    assert words == (
        "the ranks of this node cannot share memory for weights: Cannot allocate memory to map 3.0 MiB, "
        "and 3.0 MiB were asked for by 3 ranks"
    )


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (
            "setrlimit(RLIMIT_AS, (2**30, 2**30))",
            "Cannot allocate memory to map 1,024.0 MiB (ulimit -v allows a process 1,024.0 MiB: raise it)",
        ),
        ("setrlimit(RLIMIT_NOFILE, (3, 3))", "(ulimit -n allows a process 3 open files: raise it)"),
        ("setrlimit(RLIMIT_FSIZE, (2**20, 2**20))", "(ulimit -f allows a process 1.0 MiB: raise it)"),
    ],
)
def test_a_limit_of_the_process_is_told_with_its_size(limit: str, expected: str) -> None:
    program = (
        "from resource import *\n"
        "from hpctrain.comm.shared_memory import SharedMemoryError, anonymous, shared_segments\n"
        "from hpctrain.comm.solo import Solo\n"
        f"{limit}\n"
        "try: shared_segments(Solo(), 2**30, 'weights', [anonymous])\n"
        "except SharedMemoryError as error: print(error)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert expected in done.stdout, done.stderr


@pytest.mark.parametrize("is_full", [False, True])
def test_pages_that_cannot_be_populated_are_claimed_or_refused(on_ranks, monkeypatch, is_full):
    """Linux before 5.14 refuses the advice, and so does a full /dev/shm."""
    claimed = []

    def fallocate(descriptor, start, length):
        claimed.append((start, length))
        if is_full and start:
            raise OSError(errno.ENOSPC, "No space left on device")

    def work(comm):
        try:
            return shared_segments(comm, 2**20, "weights", [shared_memory.anonymous])[comm.rank].size
        except SharedMemoryError as error:
            return str(error)

    def with_patches(comm):
        comm.gather_objects(None)  # the communicator has its own memory
        monkeypatch.setattr(shared_memory, "populate", lambda *_: False)
        monkeypatch.setattr(os, "posix_fallocate", fallocate)
        comm.gather_objects(None)
        return work(comm)

    (result,) = {*on_ranks(2, with_patches)}
    assert {(0, 2**20), (2**20, 2**20)} <= {*claimed}
    assert "No space left on device for 1.0 MiB" in result if is_full else result == 2**20


def test_only_the_file_that_all_ranks_share_gets_a_view(on_ranks, tmp_path):
    def unreachable():
        return shared_memory.anonymous()[0], str(tmp_path / "in another container")

    def work(comm):
        viewed = []
        shared_segments(comm, 1, "weights", [unreachable, shared_memory.anonymous], lambda _, a: viewed.append(a) or a)
        return len(viewed)

    assert on_ranks(2, work) == [1, 1]


def test_the_limit_of_mappings_is_named(on_ranks: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mapping(descriptor: int, num_bytes: int) -> np.ndarray:
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    (tmp_path / "max_map_count").write_text("10\n")
    monkeypatch.setattr(shared_memory, "_MAX_MAP_COUNT", tmp_path / "max_map_count")
    with pytest.raises(SharedMemoryError, match=r"vm\.max_map_count .* comm\.bucket_bytes"):
        on_ranks(1, lambda comm: shared_segments(comm, 1, "weights", view=mapping))


def test_locks_are_not_taken_on_another_file(
    on_ranks: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In another PID namespace, the path of rank 0 leads to a file of some other process."""
    anonymous = shared_memory.anonymous

    def elsewhere() -> tuple[int, str]:
        (tmp_path / "other").touch()
        return anonymous()[0], str(tmp_path / "other")

    monkeypatch.setattr(shared_memory, "anonymous", elsewhere)
    first, second = on_ranks(2, SharedLocks)
    assert os.path.sameopenfile(first._descriptor, second._descriptor)


def test_ranks_of_another_launcher_do_not_map_another_file(tmp_path: Path) -> None:
    (tmp_path / "other").touch()
    values = {"memory": f"{rendezvous.kernel_id()} 0:0 {tmp_path / 'other'}", "rank/0": "1 "}
    store = SimpleNamespace(set=values.__setitem__, get=lambda key: values[key].encode())
    with pytest.raises(EnvironmentProblem, match=r"rank 1 does not reach the memory of rank 0: .* another file"):
        rendezvous.meet(store, 1, 2)
