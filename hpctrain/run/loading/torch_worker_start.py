"""Starts the workers of a DataLoader so that they outlive a stop request.

Slurm signals every process of a job, and a rank needs its workers until it has saved.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from multiprocessing import forkserver, resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data import DataLoader

from hpctrain.torch_support import internals, patches

_LOOK_SECONDS = 5.0  # between two looks of a worker at whether its rank is alive


def start_method(loader: DataLoader[Any]) -> str:
    """How its workers start: "fork", "forkserver" or "spawn"."""
    return str((loader.multiprocessing_context or multiprocessing).get_start_method())


@contextmanager
def signals_blocked_in_new_workers(loader: DataLoader[Any], signals: Collection[int]) -> Iterator[None]:
    """Context for `iter(loader)`. A worker that is not forked takes seconds to reach `ignore_stop_requests`."""
    with ExitStack() as undo:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        method = start_method(loader)
        if method != "fork":
            resource_tracker.ensure_running()  # it too must outlive the request, but its start unblocks some signals
            signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        if method == "forkserver":
            connect = _own_fork_server(os.getpid(), frozenset(signals)).connect_to_new_process
            undo.callback(patches.set_attribute(patches.FORK_SERVER, forkserver, "connect_to_new_process", connect))
        yield


@cache
def _own_fork_server(pid: int, signals: frozenset[int]) -> forkserver.ForkServer:
    """One for each process and set of blocked signals.

    Workers end with their server, so it too must block the signals. All its children inherit that, so it cannot be the
    server of the script, whose `Pool` could then not end its processes.
    """
    server = forkserver.ForkServer()
    if internals.has("preloaded_modules"):
        server.set_forkserver_preload(internals.preloaded_modules._preload_modules)
    return server


def ignore_stop_requests(signals: Collection[int]) -> None:
    """In a worker: end only if its rank sends SIGTERM, or has died."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    threading.Thread(target=_end_with_rank, args=(multiprocessing.parent_process(),), daemon=True).start()


def _end_with_rank(rank: BaseProcess) -> None:
    # torch ends a worker when its parent dies. But a fork server, which is that parent, lives as long as its children.
    while rank.is_alive():
        received = signal.sigtimedwait([signal.SIGTERM], _LOOK_SECONDS)
        if received and received.si_pid == rank.pid:
            break
    os._exit(0)
