"""Lets an unchanged script start and end MPI, which hpctrain has started before it, and still needs after it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from hpctrain.comm.communicator import Communicator


@contextmanager
def mpi_kept_open(comm: Communicator) -> Iterator[None]:
    """Inside, mpi4py's `Init` and `Init_thread` do nothing, and its `Finalize` waits for the other ranks. All ranks.

    Scripts rely on that wait. A rank that leaves the call to mpi4py takes part in it when the block ends normally.
    """
    library = sys.modules.get("hpctrain.comm.mpi")
    if library is None or not library.MPI.Is_initialized():
        yield
        return
    mpi, has_waited = library.MPI, False

    def finalize() -> None:
        nonlocal has_waited
        if not has_waited:
            has_waited = True
            comm.barrier()

    def init_thread(required: int = 0) -> int:
        return int(mpi.Query_thread())

    calls = {"Init": lambda: None, "Init_thread": init_thread, "Finalize": finalize}
    originals = {name: getattr(mpi, name) for name in calls}
    vars(mpi).update(calls)
    try:
        yield
    except SystemExit as ending:
        if not ending.code:
            finalize()
        raise
    else:
        finalize()
    finally:
        has_waited = True  # an exit handler may have kept the function
        vars(mpi).update(originals)
