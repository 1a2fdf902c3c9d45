"""The flags by which commands that start ranks themselves are told their launcher and the ranks' Python."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess

from hpctrain.errors import InputError
from hpctrain.launch.environment import slurm_nodes
from hpctrain.launch.interpreter import Interpreter
from hpctrain.slurm.site import load_site


def add_interpreter_flags(parser: argparse.ArgumentParser, default_launcher: str) -> None:
    """Add the flags that `interpreter_and_launcher` reads. `default_launcher`: the command's choice, for its help."""
    words = f"local, or mpirun or srun with their options (default: {default_launcher})"
    parser.add_argument("--launcher", default="", metavar="COMMAND", help=words)
    flags = parser.add_argument_group("the Python of the ranks")
    flags.add_argument(
        "--enter", default="", metavar="COMMAND", help='runs each rank in a container: "apptainer exec image.sif"'
    )
    flags.add_argument("--python", default="", metavar="COMMAND", help="default: this one; with --enter: python")
    flags.add_argument("--site", default="", help="a profile with both, and a launcher for Slurm; setup is not run")


def interpreter_and_launcher(given: argparse.Namespace) -> tuple[Interpreter, list[str]]:
    """Those that a command line names; the launcher is empty if the command is to choose. Raises InputError."""
    site = load_site(given.site)
    enter = _shell_words("--enter", given.enter) or _expanded("enter", site.enter)
    python = _shell_words("--python", given.python) or _expanded("python", site.python)
    launcher = _shell_words("--launcher", given.launcher)
    if not launcher and slurm_nodes() and not site.has_default_launcher:
        launcher = site.launcher_words  # it may be what starts the container
    return Interpreter(tuple(enter), tuple(python)), launcher


def _shell_words(option: str, text: str) -> list[str]:
    """The words of the value of an option, without expanding anything. Raises InputError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InputError(f"{option} cannot be read: {error}; write it as in a shell") from None


def _expanded(key: str, text: str) -> list[str]:
    """The words of a key of a profile, as a batch script would expand them."""
    if not text:
        return []
    done = subprocess.run(["bash", "-uc", f"printf '%s\\0' {text}"], capture_output=True, check=False)
    if done.returncode:
        reason = os.fsdecode(done.stderr).strip().partition(": line 1: ")[2]
        raise InputError(
            f"the profile's {key} cannot be expanded in this shell ({reason}): run the profile's modules and setup "
            f"first, or give --{key}"
        )
    return os.fsdecode(done.stdout).split("\0")[:-1]
