"""Keeps a process of `multiprocessing` from joining the ranks in the place of its parent."""

from __future__ import annotations

from traceback import walk_stack

from hpctrain.errors import SettingsError
from hpctrain.launch.environment import Launcher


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
