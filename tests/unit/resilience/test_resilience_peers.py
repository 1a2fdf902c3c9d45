"""One process watches another, as ranks of a node do."""

from __future__ import annotations

import fcntl
import queue
import subprocess
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import numpy as np
import pytest

from hpctrain.base.system_calls import pidfd_open
from hpctrain.launch.open_files import raise_open_files_limit
from hpctrain.resilience import peers
from hpctrain.resilience.peers import PeerWatch, has_reported


class Node:
    """This process as the first of two ranks; the other one is a program that waits."""

    rank, size = 0, 2

    def __init__(self, other: int) -> None:
        self.other = other
        self.words = [np.zeros(1, np.uint8), np.zeros(1, np.uint8)]

    def gather_objects(self, value: tuple[int, int, str]) -> list[tuple[int, int, str]]:
        return [value, (5, self.other, value[2])]

    def shared_memory(self, num_bytes: int, purpose: str) -> list[np.ndarray]:
        return self.words


@pytest.fixture
def other(monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen]:
    monkeypatch.setattr(peers, "_WATCHES", [])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process


def watch(node: Node) -> tuple[queue.SimpleQueue, threading.Thread]:
    """What it reports, and its thread."""
    losses: queue.SimpleQueue = queue.SimpleQueue()
    PeerWatch(node, 4, 8).begin(losses.put)
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "hpctrain peer watch"]
    return losses, thread


def test_a_rank_that_was_killed_is_named(other: subprocess.Popen) -> None:
    node = Node(other.pid)
    losses, _ = watch(node)
    other.kill()
    assert f"rank 5 of 8 (process {other.pid}) on " in str(losses.get(timeout=60))
    assert node.words[0][0] > 0  # so that nobody else reports the end of this one


def test_records_are_saved_before_the_wait_for_other_ends(other, monkeypatch):
    events = queue.SimpleQueue()
    monkeypatch.setattr(peers, "time", SimpleNamespace(sleep=lambda _: events.put("waited")))
    PeerWatch(Node(other.pid), 4, 8).begin(events.put, lambda: events.put("saved"))
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "hpctrain peer watch"]
    other.kill()
    thread.join(60)
    assert [events.get_nowait(), events.get_nowait()] == ["saved", "waited"]
    assert "other nodes too" in str(events.get_nowait())


def test_a_process_with_many_open_files_notices_too(other: subprocess.Popen, monkeypatch: pytest.MonkeyPatch) -> None:
    def open_high(pid: int) -> int:
        with open(pidfd_open(pid), "rb", buffering=0) as low:
            return fcntl.fcntl(low, fcntl.F_DUPFD_CLOEXEC, 1024)

    raise_open_files_limit()
    monkeypatch.setattr(peers, "pidfd_open", open_high)
    losses, _ = watch(Node(other.pid))
    other.kill()
    assert "rank 5 of 8" in str(losses.get(timeout=60))


@pytest.mark.parametrize("who", [0, 1])
def test_a_rank_that_has_left_or_told_the_reason_is_not(other: subprocess.Popen, who: int) -> None:
    node = Node(other.pid)
    losses, thread = watch(node)
    if who:
        node.words[1][0] = 1
    else:
        has_reported()
    other.kill()
    thread.join(60)
    assert not thread.is_alive()
    assert losses.empty()
