"""A fast exit."""

from __future__ import annotations

import atexit
import ctypes
import logging
import sys
from contextlib import suppress
from typing import NoReturn

from hpctrain.launch.mpi_end import mpi_end


def fast_exit(code: int) -> NoReturn:
    """End the process quickly with an exit code. All ranks must call it.

    It runs exit handlers, flushes output and finalizes MPI, but does not finalize the interpreter, which takes seconds
    after an import of torch if ranks share cores. It ends with C's `exit` and not `_exit`, after which MPICH's launcher
    would report a crash. `mpi_end.py` ends the process if MPI_Finalize hangs.
    """
    mpi_end().code = code
    atexit._run_exitfuncs()
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # its reader has ended, or its disk is full
            stream.flush()
    if mpi := sys.modules.get("hpctrain.comm.mpi"):
        mpi.finish()
    ctypes.PyDLL(None).exit(code)
    raise SystemExit(code)
