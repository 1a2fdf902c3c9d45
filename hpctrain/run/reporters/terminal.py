"""Whether output goes to a terminal that a user watches, and the size of this terminal.

Under mpirun the stdout of a rank does not answer this: Open MPI gives each rank a pseudo-terminal even if the output
goes to a file, MPICH a pipe even if it goes to a terminal. So the output of the launcher is examined. The launcher is
the outermost MPI process among the ancestors of this process; on other nodes that is a daemon, which writes to no
terminal.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TextIO

from hpctrain.base.printable import say
from hpctrain.launch.processes import ancestors

_LAUNCHERS = {
    "mpirun", "mpiexec", "prterun", "prted", "orterun", "orted", "mpiexec.hydra", "hydra_pmi_proxy",
}  # fmt: skip


def watched_terminal(stream: TextIO) -> os.terminal_size | None:
    """Size of the terminal that shows `stream` (the stdout of a rank); None if that is a file or a pipe."""
    launchers = [process.pid for process in ancestors() if process.name in _LAUNCHERS]
    try:
        if not launchers:
            return _terminal_size(stream.fileno())
        descriptor = os.open(f"/proc/{launchers[-1]}/fd/1", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
        try:
            return _terminal_size(descriptor)
        finally:
            os.close(descriptor)
    except OSError:  # closed, not ours to open, or not a file at all
        return None


def tell_terminal(text: str) -> None:
    """Write a line past the launcher, to its terminal: after Ctrl-C, Open MPI's mpirun passes on no output."""
    launchers = [process.pid for process in ancestors() if process.name in _LAUNCHERS]
    with suppress(OSError):
        if launchers and os.readlink(path := f"/proc/{launchers[-1]}/fd/1").startswith(("/dev/pts/", "/dev/tty")):
            with open(os.open(path, os.O_WRONLY | os.O_NOCTTY | os.O_NONBLOCK), "w", encoding="utf-8") as terminal:
                say(f"\n{text}", file=terminal)


def _terminal_size(descriptor: int) -> os.terminal_size | None:
    """None if it is not a terminal, or one without columns, which no user sees."""
    if not os.isatty(descriptor):
        return None
    size = os.get_terminal_size(descriptor)
    return size if size.columns > 0 else None
