"""Chooses what connects the ranks of a launch: MPI wherever it can, else torch.distributed."""

from __future__ import annotations

import sys
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.connect import connect, mpi_library, mpi_load_error
from hpctrain.comm.gloo.communicator import GLOO
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import Launcher, chosen_library, local_process, offers_pmi, prepare_mpi
from hpctrain.launch.mismatch import check_before_start, check_world
from hpctrain.launch.mpi_end import mpi_end

if TYPE_CHECKING:
    from mpi4py import MPI

_OLD_OPEN_MPI = tuple(f"Open MPI {version}." for version in range(1, 5))


def connect_ranks(
    launcher: Launcher, crowded: bool = False, stop_after: float = 0.0, thread_level: str = ""
) -> Communicator:
    """All ranks that `launcher` has started. All ranks; raises EnvironmentProblem. See `connect` for the arguments."""
    if needs_torch(launcher):
        return _connect_by_torch(launcher, stop_after)
    before_start = partial(_before_start, launcher, crowded)
    comm = connect(launcher.needs_mpi, before_start, local_process(), launcher.words, stop_after, thread_level)
    # Some MPIs reach Slurm through its own library, which no variable shows. So only their start can tell.
    if comm.size == 1 and _is_srun_without_pmi(launcher) and _may_use_torch():
        return _connect_by_torch(launcher, stop_after)
    check_world(launcher, comm.size, comm.library)
    return comm


def needs_torch(launcher: Launcher) -> bool:
    """Whether torch.distributed is to connect the ranks, as far as that is known before MPI starts."""
    if not launcher.needs_mpi:
        return False
    if chosen_library() == "torch":
        return True
    if not _may_use_torch():
        return False
    if launcher.name == "torchrun" and launcher.size != 1:
        return True
    library = mpi_library()
    if not library:
        return launcher.size is not None
    needs_pmix = library.startswith("Open MPI") and not library.startswith(_OLD_OPEN_MPI)
    return needs_pmix and _is_srun_without_pmi(launcher)


def notes_on_library(launcher: Launcher, comm: Communicator) -> list[str]:
    """A note if MPI is installed, and an option of srun or its missing library would let it connect the ranks."""
    if launcher.name == "srun" and comm.library.startswith(GLOO) and not chosen_library() and mpi_library():
        return [f"srun has not started {mpi_library()}, so messages go over TCP: for MPI, see srun --mpi=list"]
    return notes_on_unloadable_mpi(launcher, comm)


def notes_on_unloadable_mpi(launcher: Launcher, comm: Communicator) -> list[str]:
    """A note with the loader's words, if Gloo connects the ranks only because mpi4py cannot load its MPI."""
    if not comm.library.startswith(GLOO) or chosen_library() or launcher.name == "torchrun":
        return []
    if not (error := mpi_load_error()):
        return []
    return [
        f"mpi4py is installed, but its MPI cannot be loaded ({error}), so messages go over TCP, by Gloo: load the "
        "module of your MPI, or set HPCTRAIN_LAUNCHER=torch to accept Gloo"
    ]


def watch_end(comm: Communicator, of: MPI.Intracomm | None) -> None:
    """If MPI connects the ranks, let them meet at their end, and end even if MPI_Finalize hangs. All ranks."""
    mpi = sys.modules.get("hpctrain.comm.mpi")
    if mpi is None or not isinstance(comm, mpi.MpiCommunicator):
        return
    mpi.free_windows_in_finalize()
    # Under `python -m mpi4py`, a rank that exits with an error ends all others at its very end: it must not wait.
    meets = mpi.arrange_last_meeting(of, can_wait="mpi4py.run" not in sys.modules)
    mpi_end().watch(prints=comm.rank == 0, meets=meets)


def _is_srun_without_pmi(launcher: Launcher) -> bool:
    return launcher.name == "srun" and (launcher.size or 0) > 1 and not offers_pmi()


def _may_use_torch() -> bool:
    return chosen_library() != "mpi" and find_spec("torch") is not None


def _before_start(launcher: Launcher, crowded: bool, library: str) -> None:
    check_before_start(launcher, library)
    prepare_mpi(launcher, crowded)


def _connect_by_torch(launcher: Launcher, stop_after: float) -> Communicator:
    if launcher.size is None:
        raise EnvironmentProblem(
            f"without MPI, ranks must be told their number, and {launcher.name} does not: use srun, mpirun or torchrun"
        )
    if launcher.size == 1:
        return connect(launched=False)
    try:
        from hpctrain.launch.torch_gloo_world import gloo_world
    except ImportError as error:
        raise EnvironmentProblem(
            f"{launcher.name} has started {launcher.size} ranks, which need MPI or a torch with Gloo ({error}): pip "
            'install "hpctrain[mpi]" or "hpctrain[torch]"'
        ) from error
    return gloo_world(launcher, stop_after)
