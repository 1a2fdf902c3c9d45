"""Gives the process of a command the hash seed of all others, so that `list(set(labels))` has one order everywhere."""

from __future__ import annotations

import os
import sys
from pathlib import PurePath

from hpctrain.launch.environment import has_hash_seed, with_hash_seed


def restart_with_hash_seed() -> None:
    """Python reads PYTHONHASHSEED only at its start. So without it, this replaces the process by the same command.

    A command that loads a user's code calls it first, in its `__main__`.
    """
    # MPI cannot start twice, and a debugger would lose its breakpoints.
    if has_hash_seed() or not _is_whole_program() or {"mpi4py.MPI", "pdb", "pydevd"} & sys.modules.keys():
        return
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], with_hash_seed())


def _is_whole_program() -> bool:
    """False if another program runs the command by `runpy`, as a notebook's `%run -m` does: it must not start again."""
    before = sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]
    match before:
        case [*_, "-m", module] if module.startswith("hpctrain."):
            return True
        case [_, *_, program, _command]:  # hpctrain train, or python -m hpctrain train
            return PurePath(program).name == "hpctrain" and sys.orig_argv[len(before) :] == sys.argv[1:]
    return False
