"""`python -m hpctrain.supervise --ranks N (JOB.toml settings... | -- script.py ARGS)`: train through failures."""

from __future__ import annotations

import argparse
import re
import secrets
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from hpctrain.base.path_variables import with_variables
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.arguments import Parser, count, positive, reporting_errors
from hpctrain.job.command_line import parse
from hpctrain.job.data_access import new_access
from hpctrain.job.load import validate
from hpctrain.job.settings import Data
from hpctrain.job.source import JobSource
from hpctrain.launch.command import ALLOW_ROOT, OVERSUBSCRIBE, find_mpirun, launch_command
from hpctrain.launch.environment import LOCAL, SETTINGS, detect_launcher, slurm_job_id, slurm_nodes, submitted_job_text
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.user_script import UserScript, mpirun_for, split_script
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.slurm.interpreter_flags import add_interpreter_flags, interpreter_and_launcher
from hpctrain.slurm.ranks_python import starts_container
from hpctrain.supervise.container_checks import container_checks, shared_memory_check, working_directory_check
from hpctrain.supervise.guard import LOCK
from hpctrain.supervise.launch import Program
from hpctrain.supervise.supervisor import RestartPolicy, Supervisor
from hpctrain.supervise.sweep import memory_of

_DESCRIPTION = """\
Start the ranks of a job or a script. After a killed rank, a crash, a stall or a lost node, start them again from the
newest checkpoint:

  python -m hpctrain.supervise --ranks 4 jobs/digits_cnn.toml training.epochs=50
  python -m hpctrain.supervise --ranks 4 --launcher mpirun -- rain.py --lr 3e-4
"""
_EPILOG = """\
Exit codes: 0 completed; 2 bad input, which is never retried; 75 stopped, or too few nodes are left; else given up.
See docs/failures.md."""
_DEBUG_SETTINGS = ('checkpoint.backup=""', "run.metrics_to=[]", "run.progress=lines", "comm.stall_seconds=0")


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Supervise a run; return the exit code."""
    try:
        return _supervisor(sys.argv[1:] if arguments is None else arguments).run()
    except KeyboardInterrupt:
        return HpctrainError.exit_code


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.supervise", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    parser.add_argument("--ranks", type=positive, required=True, metavar="N")
    parser.add_argument(
        "--min-ranks",
        type=positive,
        default=0,
        metavar="M",
        help="the fewest after the loss of nodes (default: 1; all for an unchanged script)",
    )
    parser.add_argument(
        "--spare-nodes", type=count, default=0, metavar="N", help="nodes of the Slurm job that wait to replace others"
    )
    parser.add_argument(
        "--restarts", type=count, metavar="K", help="the most (default: any number, while the run makes progress)"
    )
    parser.add_argument(
        "--standby",
        action=argparse.BooleanOptionalAction,
        help="keep the next launch waiting with its imports done, if memory allows (default: outside of Slurm)",
    )
    parser.add_argument("--debug", type=count, metavar="RANK", help="open pdb at its breakpoints, in a new run.dir")
    parser.add_argument("--journal", type=Path, help=argparse.SUPPRESS)  # for a sweep
    add_interpreter_flags(parser, default_launcher="local; for mpi4py or several nodes mpirun, else srun")
    return parser


def _default_launcher(num_nodes: int, given: argparse.Namespace, interpreter: Interpreter) -> str:
    if num_nodes < 2:
        return LOCAL
    if interpreter.is_this_one:
        return find_mpirun() or "srun"
    if interpreter.enter or given.site:
        return "srun"
    return shutil.which("mpirun") or "srun"


def _supervisor(arguments: Sequence[str]) -> Supervisor:
    own, script = split_script(arguments)
    given = _parser().parse_intermixed_args(own)
    if given.debug is not None:
        given.job += [f"run.dir=runs/debug-{secrets.token_hex(4)}", *_DEBUG_SETTINGS]
        given.restarts = 0
    if script and slurm_job_id():
        script = replace(script, arguments=tuple(map(with_variables, script.arguments)))
    nodes = slurm_nodes()
    interpreter, asked = interpreter_and_launcher(given)
    launcher = asked or [_default_launcher(len(nodes), given, interpreter)]
    variables = {}
    if not asked and launcher == [LOCAL] and given.ranks > 1 and (mpirun := mpirun_for(script, interpreter)):
        # Like local ranks, these may use all cores, be more than the cores, and be those of root.
        launcher = launch_command([mpirun], has_threads=True)
        variables = dict(word.split("=") for word in (*OVERSUBSCRIBE.split()[1:], *ALLOW_ROOT))
    nodes = [] if launcher[0] == LOCAL else nodes
    _check(given, nodes)
    request = parse(script.settings(given.job) if script else given.job)
    settings, named = list(request.overrides), JobSource(None, request.overrides, is_empty=True)
    run_dir = named.value("run.dir")
    submitted = submitted_job_text()
    with_file = JobSource(Path(request.job), request.overrides, text=submitted) if request.job else named
    if script:
        script.partial_job(settings)
        replace(script, arguments=()).check(has_this_python=interpreter.is_this_one)  # they are stored nowhere
        arguments = [*script.settings([]), *arguments]  # those of the environment
        words = script.rank_words[len(script.options) :]
        variables[SETTINGS] = shlex.join(settings)
        program = Program(launcher, interpreter, words, variables, True, options=script.options)
    else:
        words = ("-m", "hpctrain.train", *filter(None, [request.job]), *settings)
        program = Program(launcher, interpreter, words, {}, False, with_file.text if request.job else None)
    standby = not nodes and not _sets_variables(script) if given.standby is None else given.standby
    after_stalls = given.restarts != 0
    policy = RestartPolicy(
        given.ranks, given.min_ranks, given.spare_nodes, given.restarts, standby, after_stalls, given.debug
    )
    name = secrets.token_hex(8)
    is_here = launcher[0] == LOCAL
    folder = memory_of(name) if is_here else Path(run_dir or ".", f".supervisor-{name}").expanduser().absolute()
    job = validate(with_file, is_complete=False)[0]
    if interpreter.enter or starts_container(launcher):
        # Without it MPI_Init fails under mpirun, which may then hang. Local ranks have the supervisor's folder there.
        needs_memory = is_here or Path(launcher[0]).name == "mpirun"
        checks = [
            shared_memory_check(memory_of(name) / LOCK, is_needed=needs_memory),
            working_directory_check(is_needed=bool(interpreter.enter)),
            *_checks(folder, job.checkpoint.backup, job.data, script),
        ]
        program = replace(program, checks=checks)
    supervisor = Supervisor(name, folder, replace(program, arguments=arguments, journal=given.journal), policy, nodes)
    is_new = not (run_dir and RunDir(Path(run_dir).expanduser()).job.exists())
    access = new_access(job) if is_new else job.run.access
    if access or slurm_job_id():  # elsewhere the output is a file of the user
        supervisor.restrict_output(access)
    with suppress(OSError), access.umask():  # the guard reports it
        if not (access or is_here):
            access.make_folder(folder.parent)
        access.make_parents(folder)
    return supervisor


def _checks(folder: Path, backup: str, data: Data, script: UserScript | None) -> list[str]:
    """Of a container: hpctrain writes results to the backup and to the --out of its commands."""
    results, others = [backup], [data.path, data.test_path, *data.mix]
    if script:
        words = [part for argument in script.arguments for part in argument.split("=", 1)]
        others += words
        if script.name == "hpctrain":
            results += [value for option, value in pairwise(words) if option == "--out"]
    return container_checks(folder, results, others)


def _check(given: argparse.Namespace, nodes: Sequence[str]) -> None:
    if (outer := detect_launcher()).launched and outer.size != 1:
        raise InputError(f"the supervisor starts the ranks itself: run it once, without {outer.name}")
    if given.min_ranks > given.ranks:
        raise InputError(f"--min-ranks {given.min_ranks} is more than --ranks {given.ranks}")
    if given.debug is not None and given.debug >= given.ranks:
        raise InputError(f"--debug {given.debug} is no rank: give one from 0 to {given.ranks - 1}")
    if given.spare_nodes and given.spare_nodes >= len(nodes):
        raise InputError(
            f"--spare-nodes {given.spare_nodes} needs mpirun or srun in a Slurm job of more nodes, but there are "
            f"{len(nodes)}"
        )


def _sets_variables(script: UserScript | None) -> bool:
    """Whether it may set variables before it imports torch: a standby launch would have imported it without them."""
    pattern = rb"dotenv|setup_root|putenv|environ(\[[^]]*\] *=|\.setdefault|\.update)"
    return bool(script and script.file and re.search(pattern, script.file.read_bytes()))


if __name__ == "__main__":
    sys.exit(main())
