"""Selects the communicator of this process: over MPI, over shared memory, or for a single process."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.local.memory import LocalProcess
from hpctrain.errors import EnvironmentProblem


def connect(
    launched: bool,
    check_library: Callable[[str], None] = lambda library: None,
    process: LocalProcess | None = None,
    name: str = "this process",
    stop_after: float = 0.0,
    thread_level: str = "",
) -> Communicator:
    """The group of all ranks of the job: over MPI if a launcher started this process, else a single rank.

    With `process`, it consists of the ranks that `hpctrain.local` started. MPI is imported only if it is needed.
    `check_library` is called with the name of the MPI library before MPI starts, and may raise: some libraries end the
    process if the launcher of another library started it. `name` identifies this process in the message that is shown
    while it waits for the others. If MPI_Init takes longer than `stop_after` seconds, the process ends; 0: never.
    `thread_level` is requested from MPI; see `mpi.start`.

    All ranks. Raises EnvironmentProblem if a launcher started the process and MPI cannot be loaded, and if a process
    has inherited the variables of a local rank without being one.
    """
    if process is not None:
        from hpctrain.comm.local.communicator import world as local_world

        return local_world(process)
    if not launched:
        from hpctrain.comm.solo import Solo

        return Solo()
    try:
        from hpctrain.comm.mpi import library, start, world
    except (ImportError, RuntimeError) as error:  # no mpi4py; or mpi4py without a libmpi to load
        raise EnvironmentProblem(
            f"a launcher started this process, but MPI cannot be loaded ({error}). Install it into this "
            'environment: pip install "hpctrain[mpi]" (includes an MPI), or pip install mpi4py to use the MPI '
            "of the system. Without MPI, ranks need torch to connect; on a single machine you can run without "
            "both: python -m hpctrain.train run.local_ranks=4"
        ) from error
    check_library(library())
    start(name, stop_after, thread_level)
    return world()


def mpi_library() -> str:
    """Name and version of the MPI that mpi4py loads, without starting it; empty if there is none."""
    try:
        from hpctrain.comm.mpi import library
    except (ImportError, RuntimeError):
        return ""
    return library()


def mpi_load_error() -> str:
    """The loader's words, in one line, if mpi4py is installed and its MPI cannot be loaded; else empty."""
    try:
        import_module("hpctrain.comm.mpi")
    except (ImportError, RuntimeError) as error:
        if not (isinstance(error, ModuleNotFoundError) and error.name == "mpi4py"):
            return "; ".join(str(error).splitlines())
    return ""
