"""A fixture with which `Run` and `fit` use the ranks of a test."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from hpctrain.launch.world import World
from hpctrain.resilience.stop_request import SIGNALS
from hpctrain.run import lifecycle
from hpctrain.run.session import Session
from hpctrain.train import fit


@pytest.fixture(autouse=True)
def on_ranks(world: World, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], Iterator[World]]]:
    """Runs join the world of the test; in `for part in on_ranks(n)` they join its first ranks, and others wait."""
    current = [world]
    for module in (lifecycle, fit):
        monkeypatch.setattr(module, "joined_world", lambda: current[-1])
    monkeypatch.setattr(Session, "_start_watchdog", lambda *_: None)  # it would end the process of the tests
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    handlers = {number: signal.getsignal(number) for number in SIGNALS}

    def first(size: int) -> Iterator[World]:
        part = world.group.split(color=world.group.rank < size)
        if world.group.rank < size:
            current.append(replace(world, group=part, comm=part.comm))
            yield current[-1]
            current.pop()
        world.comm.idle_barrier()

    yield first
    for number, handler in handlers.items():
        signal.signal(number, handler)
