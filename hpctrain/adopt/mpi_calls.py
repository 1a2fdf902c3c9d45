"""Lets an unchanged script start and end MPI, which hpctrain has started before it, and still needs after it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def mpi_kept_open(open_run: Callable[[], object]) -> Iterator[None]:
    """Inside, mpi4py's `Init` and `Init_thread` do nothing, and its `Finalize` only opens the run.

    Scripts rely on `Finalize` to wait for the other ranks. Opening the run does, and every rank gets there once: at its
    first step, at `Finalize` or at its end. A barrier would hang if only some ranks train, or only some call it.
    """
    library = sys.modules.get("hpctrain.comm.mpi")
    if library is None or not library.MPI.Is_initialized():
        yield
        return
    mpi, is_running = library.MPI, True

    def init_thread(required: int = 0) -> int:
        return int(mpi.Query_thread())

    def finalize() -> None:
        if is_running:  # an exit handler may have kept this function
            open_run()

    calls = {"Init": lambda: None, "Init_thread": init_thread, "Finalize": finalize}
    originals = {name: getattr(mpi, name) for name in calls}
    vars(mpi).update(calls)
    try:
        yield
    finally:
        is_running = False
        vars(mpi).update(originals)
