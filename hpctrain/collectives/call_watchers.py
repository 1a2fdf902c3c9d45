"""Tells the queues of gradient buckets that this rank is about to communicate, so that they can keep their order."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol
from weakref import ref


class CallWatcher(Protocol):
    """An object that may have to launch something before a call."""

    def before_call(self, ranks: Sequence[int], *, is_collective: bool) -> None:
        """See `announce`."""


WATCHERS: list[ref[CallWatcher]] = []
"""The watchers of this process, oldest first."""


def announce(ranks: Sequence[int], *, is_collective: bool, until: CallWatcher | None = None) -> None:
    """Call this before a launch on a device, or a wait for other hosts, in a group with these ranks of the world.

    `is_collective` says that all these ranks announce the call, in the same order. Only watchers that are older than
    `until` are told.
    """
    for reference in WATCHERS.copy():
        watcher = reference()
        if watcher is None:
            continue
        if watcher is until:
            return
        watcher.before_call(ranks, is_collective=is_collective)
