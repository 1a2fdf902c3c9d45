"""`python -m hpctrain.local -n N SCRIPT.py ...`: ranks on this machine, without MPI."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.limits import check_flags
from hpctrain.launch.environment import LOCAL, detect_launcher
from hpctrain.launch.hash_seed import restart_with_hash_seed
from hpctrain.launch.interpreter import check_plan
from hpctrain.launch.local_launch import start_local_ranks
from hpctrain.launch.lone_mpi import lone_mpi_text
from hpctrain.launch.mismatch import check_local_launch
from hpctrain.launch.preload import imports_of_program, run_program

_USAGE = """\
usage: python -m hpctrain.local -n N SCRIPT.py [ARGUMENT ...]
       python -m hpctrain.local -n N -m MODULE [ARGUMENT ...]

Starts N ranks of a Python program on this machine, as `mpirun -n N python ...` does, but without MPI: the ranks
communicate over shared memory. The arguments after N are those of python. There, hpctrain.init() joins the ranks.

If the program imports torch before any code of its own, torch is imported once, and the ranks are forked. With an
option of python, such as -u, each rank is a new process.

Exit code: 0 if all ranks end with 0, else that of the rank that failed first, or 1 if a signal killed it.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Start the ranks and wait for them; return the exit code."""
    match list(sys.argv[1:] if arguments is None else arguments):
        case ["-h" | "--help", *_]:
            say(_USAGE, end="")
            return 0
        case ["-n", number, first, *rest] if number.isdecimal() and len(number) < 1000 and int(number) > 0:
            return _start([first, *rest], int(number))
        case _:
            say(
                f"hpctrain: give the number of ranks and a program: -n N SCRIPT.py\n\n{_USAGE}", end="", file=sys.stderr
            )
            return InputError.exit_code


def _start(words: Sequence[str], size: int) -> int:
    try:
        check_flags({"-n": size})
        check_plan(size, LOCAL)
        check_local_launch(detect_launcher(), size)
        _check_mpi(words, size)
        is_job = list(words[:2]) == ["-m", "hpctrain.train"]
        code = start_local_ranks(words, size, _imports_of_job(words[2:], size) if is_job else imports_of_program(words))
    except InputError as problem:
        say(f"hpctrain: {problem}", file=sys.stderr)
        return problem.exit_code
    if code is None:
        run_program(words)
    return code or 0


def _check_mpi(words: Sequence[str], size: int) -> None:
    """Ranks that import hpctrain notice MPI themselves, and only if the script does import it."""
    if size == 1 or any(word.startswith("hpctrain.") for word in words) or not find_spec("mpi4py"):
        return
    with suppress(OSError):  # spares most scripts the slow import below
        if Path(words[0]).is_file() and re.search(rb"(?m)^(import|from) hpctrain\b", Path(words[0]).read_bytes()):
            return
    from hpctrain.launch.user_script import UserScript

    try:
        script = UserScript.of(words)
        if script.is_module and script.target == "mpi4py":  # python -m mpi4py SCRIPT.py
            script = UserScript.of(script.arguments)
    except InputError:  # such as python -c
        return
    if script.imports_hpctrain:
        return
    if script.always_uses_mpi:
        raise InputError(lone_mpi_text(script.target, size))
    if script.uses_mpi:
        say(f"hpctrain: warning: {lone_mpi_text(f'some code of {script.target}', size)}", file=sys.stderr)


def _imports_of_job(arguments: Sequence[str], size: int) -> list[str]:
    from hpctrain.job.command_line import parse
    from hpctrain.run.start.load import load_continued
    from hpctrain.train.imports import imports_of_job

    try:
        request = parse(arguments)
        job = load_continued(request.job, request.overrides, size, asks_backup=False).job
    except HpctrainError:  # the ranks will refuse it
        return []
    return [] if request.help or request.version else imports_of_job(job.run, job.model.engine)


if __name__ == "__main__":
    restart_with_hash_seed()
    sys.exit(main())
