"""Keeps a process of `multiprocessing` from joining the ranks in the place of its parent."""

from __future__ import annotations

import socket
from functools import partial
from traceback import walk_stack
from types import ModuleType
from typing import Any

from hpctrain.base.import_hooks import after_import
from hpctrain.errors import SettingsError
from hpctrain.launch.environment import Launcher, leave_mpi_unstarted


def check_not_imported_by_worker(launcher: Launcher) -> None:
    """Raise SettingsError if a child of a rank is running the top level of the script, as it does unless it is forked.

    The child has the launcher's variables of its parent. If it started MPI with them, the other ranks could crash.
    """
    if not launcher.launched or launcher.size == 1:
        return
    for frame, line in walk_stack(None):
        if frame.f_globals.get("__name__") == "__mp_main__" and frame.f_code.co_name == "<module>":
            raise SettingsError(
                f"line {line} of {frame.f_code.co_filename} has run again in a new process, such as a worker of a "
                'loader, which cannot join the ranks. Move that line below `if __name__ == "__main__":`, or call '
                'multiprocessing.set_start_method("fork") before it'
            )


def keep_from_starting_mpi(launcher: Launcher) -> None:
    """In a worker that is not forked, before it imports the script, whose import of mpi4py would start MPI again."""
    if launcher.needs_mpi and launcher.name != "torchrun":  # there each process is alone in its MPI anyway
        leave_mpi_unstarted()
        after_import("mpi4py.MPI", partial(_answer_as_parent, launcher))


def _answer_as_parent(launcher: Launcher, mpi: ModuleType) -> None:
    """The top level of many scripts makes these calls, for which an MPI that is not started would abort."""
    vars(mpi).update(
        COMM_WORLD=_WorldOfParent(launcher),
        Get_processor_name=socket.gethostname,
        Init=lambda: None,
        Init_thread=lambda required=mpi.THREAD_MULTIPLE: required,
    )


class _WorldOfParent:
    """Stands for COMM_WORLD in a worker. A Dataset may choose its files by the rank, as it can in a forked worker."""

    def __init__(self, launcher: Launcher) -> None:
        self.rank, self.Get_rank = launcher.rank, lambda: launcher.rank
        if (size := launcher.size) is not None:
            self.size, self.Get_size = size, lambda: size

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise SettingsError(
            f"COMM_WORLD.{name} is used in a new process, such as a worker of a loader, which is no rank. Such a "
            'process runs the top level of the script again: move that line below `if __name__ == "__main__":`'
        )
