"""`python -m hpctrain.rehearse`: does a job or a script give the same result after a stop, and on other ranks?"""

from __future__ import annotations

import argparse
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.arguments import Parser, at_least, positive, reporting_errors
from hpctrain.job.command_line import parse
from hpctrain.job.load import load_job
from hpctrain.launch.command import launch_command
from hpctrain.launch.environment import LOCAL, SETTINGS, detect_launcher, slurm_nodes
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.user_script import UserScript, split_script
from hpctrain.rehearsal.experiment import Rehearsal
from hpctrain.rehearsal.launches import RehearsedProgram, default_launcher
from hpctrain.rehearsal.report import closing_lines, wrapped
from hpctrain.rehearsal.runs import RehearsalRuns
from hpctrain.slurm.interpreter_flags import add_interpreter_flags, interpreter_and_launcher

_DESCRIPTION = """\
Check that a job or a script gives the same result when it is stopped and resumed, also on another number of ranks,
and on N ranks as on one. It makes short runs, and compares their samples, losses, tracked state and files:

  python -m hpctrain.rehearse --ranks 4 jobs/digits_cnn.toml parallel.shard=optimizer
  python -m hpctrain.rehearse --ranks 4 -- rain.py --lr 3e-4
"""
_EPILOG = "Exit codes: 0 the runs agree; 1 they differ, or one has failed; 2 bad input. See docs/rehearse.md."


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Rehearse, and print the result; return the exit code."""
    try:
        words, script = split_script(sys.argv[1:] if arguments is None else arguments)
        script = replace(script, needs_steps=True) if script else None
        return _rehearse(_parser().parse_intermixed_args(words), script)
    except KeyboardInterrupt:
        say("hpctrain: the rehearsal was interrupted", file=sys.stderr)
        return HpctrainError.exit_code


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.rehearse", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    parser.add_argument("--ranks", type=positive, required=True, metavar="N")
    parser.add_argument("--steps", type=at_least(4), default=40, metavar="K", help="of each run (default: 40)")
    parser.add_argument(
        "--timeout",
        type=positive,
        default=300,
        metavar="SECONDS",
        help="without a step, after which a run counts as hung (default: 300)",
    )
    parser.add_argument("--keep", metavar="FOLDER", help="make the runs below this folder, and do not remove them")
    add_interpreter_flags(parser, default_launcher="mpirun; else srun in a Slurm job, or local")
    return parser


def _rehearse(given: argparse.Namespace, script: UserScript | None) -> int:
    program = _program(given, script)
    folder = _new_folder(given.keep, program.interpreter)
    runs = RehearsalRuns(program, given.ranks, given.steps, folder)
    try:
        say(f"Rehearsal of about {given.steps} steps, from step 0, in {folder}")
        for paragraph in runs.inventory.take():
            say("\n".join(wrapped(paragraph)))
        if script and script.warning():
            say("\n".join(wrapped(f"note: {script.warning()}")))
        say("")
        rows = []
        for row in Rehearsal(runs).rows():
            say(row)
            rows.append(row)
        say("\n".join(closing_lines(rows, runs.notes)))
        runs.inventory.undo_repeated_changes()
        return int(any(row.is_failure for row in rows))
    finally:
        say("\n".join(["", *runs.inventory.check()]))
        if runs.not_restored:
            say("\n".join(["These files could not be put back:", *runs.not_restored]), file=sys.stderr)
        elif not (given.keep or runs.inventory.holds_files):
            shutil.rmtree(folder, ignore_errors=True)


def _program(given: argparse.Namespace, script: UserScript | None) -> RehearsedProgram:
    interpreter, asked = interpreter_and_launcher(given)
    launcher = _launcher(asked, interpreter)
    if script:
        settings = script.settings(given.job)
        script.partial_job(settings)
        replace(script, arguments=()).check(has_this_python=interpreter.is_this_one)  # they may have credentials
        variables = {SETTINGS: shlex.join(settings)}
        words = script.rank_words[len(script.options) :]
        return RehearsedProgram(launcher, words, given.timeout, variables, interpreter, script.options, script.file)
    if not given.job:
        raise InputError("say what to rehearse: JOB.toml with its settings, or -- SCRIPT.py with its arguments")
    request = parse(given.job)
    load_job(request.job, request.overrides)
    return RehearsedProgram(launcher, ["-m", "hpctrain.train", *given.job], given.timeout, interpreter=interpreter)


def _launcher(asked: list[str], interpreter: Interpreter) -> list[str]:
    outer = detect_launcher()
    if outer.launched and outer.size != 1:
        raise InputError(f"a rehearsal starts the ranks itself: run it once, without {outer.name}")
    launcher = asked or [default_launcher(interpreter)]
    program = launch_command(launcher)[0]
    if program != LOCAL and not shutil.which(program):
        raise InputError(f"the launcher {program} is not found: load its module, or use --launcher local")
    return launcher


def _new_folder(parent: str | None, interpreter: Interpreter) -> Path:
    """A folder that only this user can read."""
    if not parent:
        # Other nodes do not see this one's /tmp, and a container may not.
        parent = "." if slurm_nodes() or interpreter.enter else tempfile.gettempdir()
    try:
        Path(parent).mkdir(parents=True, exist_ok=True)
        return Path(tempfile.mkdtemp(prefix="rehearsal-", dir=parent)).resolve()
    except OSError as error:
        raise InputError(f"no folder can be made in {parent}: {error.strerror}; name another with --keep") from None


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):  # these too must end the ranks and remove the folder
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    sys.exit(main())
