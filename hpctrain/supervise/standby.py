"""A standby launch: it imports what the running ranks have imported, waits, and then runs the program.

    python -m hpctrain.supervise.standby [--fork RANKS] (SCRIPT.py | -m MODULE) [ARGUMENT ...]

It is one of the ranks, or with --fork a fork server: the launcher of local ranks, for any number of launches. Its
standard input is then a socket, on which it gets the number of each launch, and answers with the exit code.
"""

from __future__ import annotations

import os
import sys
import time

from hpctrain.launch.environment import LOCAL, Launcher, detect_launcher
from hpctrain.launch.local_launch import close_input, fork_local_ranks
from hpctrain.launch.preload import preload, run_program
from hpctrain.launch.startup import count_from_now
from hpctrain.launch.supervision import Supervision, supervision

_LOOKS_PER_SECOND = 200  # of all ranks together, at a file system that they may share
_SHORTEST_SLEEP = 0.05


def main(words: list[str]) -> None:
    """`words`: those of the command line."""
    own = supervision()
    assert own, "only a supervisor starts it"
    if words[0] == "--fork":
        size = int(words[1])
        _import_ahead(own, Launcher(LOCAL, 0, size, 0, size))
        if _serve(own, size):
            run_program(words[2:])
        return
    _import_ahead(own, launcher := detect_launcher())
    while own.read_orders().launch != own.launch:
        if not own.folder.exists():  # the supervisor has ended
            return
        time.sleep(max(_SHORTEST_SLEEP, (launcher.size or 1) / _LOOKS_PER_SECOND))
    count_from_now()
    run_program(words)


def _import_ahead(own: Supervision, launcher: Launcher) -> None:
    preload(own.read_orders().imports, launcher)
    if launcher.rank == 0:
        from hpctrain.launch.environment_json import package_versions  # imports NumPy

        package_versions()


def _serve(own: Supervision, size: int) -> bool:
    """Returns True in each rank, and False in the server when the supervisor has ended."""
    while request := os.read(0, 32):
        own.launch = int(request)
        if (code := fork_local_ranks(size)) is None:
            close_input()
            return True
        os.write(0, b"%d" % code)
    return False


if __name__ == "__main__":
    main(sys.argv[1:])
