"""`python -m hpctrain COMMAND ...` and `hpctrain COMMAND ...`: runs the module of a command."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Sequence
from difflib import get_close_matches

from hpctrain.base.printable import say
from hpctrain.errors import InputError
from hpctrain.version import __version__

_GROUPS = {
    "Train on MPI ranks": {
        "new": "write a job file, a task, a loop, a site profile or an example to start from",
        "train": "train what a job file describes",
        "preview": "show what the model of a job will be fed, without training",
        "rehearse": "check that a job or a script gives the same result after a stop, and on one rank",
        "watch": "show the progress and the curves of a run",
        "supervise": "train, and start the ranks again after a failure",
        "local": "start ranks of a program on this machine, without MPI",
        "flight": "show what each rank was doing when a run hung or died",
    },
    "Submit to Slurm": {
        "submit": "train as a Slurm job that resumes after time limits and failures",
        "doctor": "check whether jobs will work on this machine",
    },
    "Study the scaling": {
        "study": "run a job on several numbers of ranks, and report how it scales",
        "plan": "estimate memory, network traffic and step time of a job before it runs",
        "bench": "measure the collectives of this machine, and tune all_reduce for it",
    },
    "Use and compare the results": {
        "evaluate": "score a checkpoint of a run on new data",
        "predict": "write the predictions of a run for new data, or its forecasts of fields",
        "checkpoint": "list, verify, show, prune and restore checkpoints, and export the weights",
        "sweep": "train a grid of settings, seeds or arguments side by side",
        "compare": "show the settings in which runs differ, and their results",
    },
    "Protect data and models": {
        "encrypt": "encrypt data files, which jobs then read without a plain copy",
        "key": "create a key for encryption, or rotate that of a run or of data",
        "signature": "sign a model with a key, and verify it",
    },
}
_COMMANDS = [command for group in _GROUPS.values() for command in group]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command that is named first with the arguments after it; return the exit code."""
    given = sys.argv[1:] if arguments is None else arguments
    command, *rest = given or ["--help"]
    if command in ("-h", "--help"):
        say(_usage(), end="")
        return 0
    if command == "--version":
        say(f"hpctrain {__version__}")
        return 0
    if command not in _COMMANDS:
        say(_refusal(command), file=sys.stderr)
        return InputError.exit_code
    sys.argv = [f"hpctrain {command}", *rest]
    if sys.path[0] != "":
        sys.path.insert(0, "")  # as `python -m` has it: model.factory finds modules of the working directory
    runpy.run_module(module_of(command), run_name="__main__", alter_sys=True)
    return 0


def module_of(command: str) -> str:
    """Return the name of the module of a command. `hpctrain.predict` is a function, which a module would hide."""
    return f"hpctrain.inference.{command}" if command in ("evaluate", "predict") else f"hpctrain.{command}"


def _usage() -> str:
    lines = ["usage: hpctrain COMMAND ...", "       python -m hpctrain COMMAND ...", "       hpctrain --version"]
    for title, group in _GROUPS.items():
        lines += ["", f"{title}:"]
        lines += [f"  {name:<12}{meaning}" for name, meaning in group.items()]
    return "\n".join([*lines, "", "hpctrain COMMAND --help says more."]) + "\n"


def _refusal(command: str) -> str:
    near = get_close_matches(command, _COMMANDS, n=1)
    hint = f" (did you mean {near[0]}?)" if near else ""
    return f'hpctrain: unknown command "{command}"{hint}; commands: {", ".join(_COMMANDS)}'


if __name__ == "__main__":
    sys.exit(main())
