"""`python -m hpctrain.sweep JOB.toml --over NAME=A,B --ranks N --out FOLDER`: train a grid of runs side by side."""

from __future__ import annotations

import argparse
import os.path
import shutil
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.formatting import count as counted
from hpctrain.base.patterns import matches_a_file
from hpctrain.base.printable import say, shell_line
from hpctrain.errors import EnvironmentProblem, HpctrainError, InputError, Preempted
from hpctrain.job.arguments import Parser, count, positive, reporting_errors
from hpctrain.job.data_access import kept_access
from hpctrain.job.settings import Job
from hpctrain.launch import environment
from hpctrain.launch.command import find_mpirun, is_srun, launch_command
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.step_gpus import StepGpus
from hpctrain.launch.user_script import UserScript, mpirun_for, split_script
from hpctrain.run_dir.trust import check_writers
from hpctrain.slurm.interpreter_flags import add_interpreter_flags, interpreter_and_launcher
from hpctrain.slurm.ranks_python import starts_container
from hpctrain.sweep.changes import earlier_data, is_backup_of_other_job
from hpctrain.sweep.edited_inputs import check_same_data, edited_inputs
from hpctrain.sweep.grid import Grid, add_sweep_flags
from hpctrain.sweep.record import SWEEP, SweepRecord, SweepRun
from hpctrain.sweep.scheduler import Scheduler
from hpctrain.sweep.shared_files import check_shared_files
from hpctrain.sweep.slots import RunSlot, slots_of

_DESCRIPTION = """\
Train each combination of values, side by side on this machine or in this Slurm job. The same command again goes on
with the runs that are not completed.

  hpctrain sweep job.toml --over optimizer.lr=0.1,0.01 --over run.seed=0,1 --ranks 4 --ranks-per-run 2 --out rates
  hpctrain sweep --over lr=0.1,0.01 --ranks 2 --out rates -- train.py --lr {lr} --save {run_dir}/model.pt
"""
_EPILOG = """\
Exit codes: 0 all runs are completed; 1 some have failed, or have written the same file; 2 bad input; 75 stopped.
See docs/sweeps.md."""


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Run a sweep; return the exit code."""
    try:
        words, script = split_script(sys.argv[1:] if arguments is None else arguments, fills_others=True)
        given = _parser().parse_intermixed_args(words)
        return _sweep(given, script)
    except OSError as error:
        say(f"hpctrain: the sweep cannot use its files: {error}", file=sys.stderr)
        return InputError.exit_code
    except KeyboardInterrupt:
        return Preempted.exit_code


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.sweep", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    parser.add_argument("--ranks", type=positive, required=True, metavar="N", help="of all runs that train at a time")
    parser.add_argument("--restarts", type=count, metavar="K", help="the most for a run, as for hpctrain supervise")
    parser.add_argument("--dry-run", action="store_true", help="check and list the runs, and exit")
    add_sweep_flags(parser)
    add_interpreter_flags(parser, default_launcher="local; for mpi4py or other nodes mpirun, else srun")
    return parser


def _launcher(asked: list[str], interpreter: Interpreter) -> list[str]:
    outer = environment.detect_launcher()
    if outer.launched and (outer.name, outer.size) != ("srun", 1):
        raise InputError(f"a sweep starts the ranks itself: run it once, without {outer.name}")
    nodes = environment.slurm_nodes()
    if not asked and nodes in ([], [environment.slurm_node()]):
        return [environment.LOCAL]
    if not asked:
        mpirun = find_mpirun() if interpreter.is_this_one else None
        return [mpirun or "srun"]
    if is_srun(asked) and not nodes:
        raise InputError("--launcher srun needs a Slurm job: use hpctrain submit with --over, or salloc")
    if asked[0] != environment.LOCAL and not shutil.which(launch_command(asked)[0]):
        raise InputError(f"--launcher {asked[0]} is not found: use local, mpirun or srun")
    return asked


def _is_absent(path: str) -> bool:
    return os.path.isabs(path) and not matches_a_file(path)


def _check_job(job: Job, slot: RunSlot, interpreter: Interpreter) -> None:
    if _is_absent(job.data.path) or (not interpreter.is_this_one and find_spec("numpy") is None):
        return
    from hpctrain.train.preflight import check_files, check_packages  # slow to import

    if interpreter.is_this_one:
        check_files(job, slot.ranks, len(slot.nodes) or 1)
        check_packages(job, on_gpus=bool(slot.nodes))
    else:
        with suppress(EnvironmentProblem):  # the ranks may have the package that reads the data
            check_files(job, slot.ranks, len(slot.nodes) or 1)


def _sweep(given: argparse.Namespace, script: UserScript | None) -> int:
    interpreter, asked = interpreter_and_launcher(given)
    launcher = _launcher(asked, interpreter)
    has_container = bool(interpreter.enter) or starts_container(launcher)
    grid = Grid(given, script, lambda path: has_container and _is_absent(path), environment.submitted_job_text())
    if not grid.out:
        raise InputError("name a folder for the runs with --out")
    folder = Path(grid.out).expanduser()
    nodes = [] if launcher[0] == environment.LOCAL else environment.slurm_nodes()
    slots = slots_of(given.ranks, grid.ranks_per_run, nodes)
    if not (asked or nodes) and mpirun_for(script, interpreter):
        launcher = []  # each supervisor chooses, by its number of ranks
    runs = SweepRecord(folder).add(grid.points)
    grid.check(lambda job: _check_job(job, slots[0], interpreter), has_this_python=interpreter.is_this_one)
    for warning in grid.warnings():
        say(f"hpctrain: {warning}", file=sys.stderr)
    if given.dry_run:
        say("\n".join(f"{run.name}  {run.status}" for run in runs))
        return 0
    gpus = StepGpus.of(launcher, shares_nodes=True) if nodes else StepGpus()
    options = [] if given.restarts is None else [f"--restarts={given.restarts}"]
    supervisors = {slot: [*slot.supervisor(launcher, interpreter, gpus), *options] for slot in slots}
    if (folder / SWEEP).exists():
        check_writers(grid.run, folder, [folder / SWEEP, folder / "runs", folder / "logs"], "sweep")
        access = grid.run.access or kept_access(grid.points[0].job, [folder, folder / SWEEP])
    else:
        access = grid.access
    with access.umask():
        access.make_folder(folder)
    with access.umask(folder), hold(folder, "wait for its end, or give this sweep another --out"):
        return _run(grid, SweepRecord(folder), supervisors)  # read again, under the lock


def _run(grid: Grid, record: SweepRecord, supervisors: dict[RunSlot, list[str]]) -> int:
    slots = list(supervisors)
    runs = record.add(grid.points)
    check_same_data(record, runs, is_accepted=grid.points[0].job.data.changed == "accept")
    points = {run.name: point for run, point in zip(runs, grid.points, strict=True)}
    earlier = {} if grid.script else earlier_data(map(record.run_dir, record.runs))

    def command_of(run: SweepRun, slot: RunSlot) -> str:
        point, run_dir = points[run.name], record.run_dir(run)
        begins_anew = is_backup_of_other_job(run, run_dir, point)
        if begins_anew:
            say(f"{run.name} begins anew: the backup of its directory is of a run with other settings")
        words = grid.words(point, run_dir.path.absolute(), begins_anew=begins_anew)
        if grid.script or point.job.has_own_model:
            record.journals.mkdir(mode=0o700, exist_ok=True)  # it gets copies of files from anywhere
            words.insert(0, f"--journal={record.journals.absolute() / run.name}")
        kept = [f"data.{key}={value}" for key, value in earlier.items() if key not in point.job.data.model_fields_set]
        return shell_line([*supervisors[slot], *words, *kept])

    variables = {environment.SETTINGS: ""}  # the points have them already
    if grid.job_text is not None:
        variables[environment.JOB_TEXT] = grid.job_text
    missing = [run for run in runs if run.status != "completed"]
    if missing:
        for difference in record.differences:
            say(f"note: {difference}")
    say(
        f"{len(missing)} of {counted(len(runs), 'run')} to train, {len(slots)} at a time, each on "
        f"{counted(grid.ranks_per_run, 'rank')}; their output is in {record.folder / 'logs'}"
    )
    scheduler = Scheduler(record, command_of, variables)
    scheduler.run(missing, slots)
    with suppress(OSError):  # the terminal may be closed
        say(f"\n{scheduler.comparison.text()}\n\nthe figures are in {record.folder / 'results.csv'}")
        completed = [result for result in scheduler.comparison.runs if result.status == "completed"]
        file = grid.script.file if grid.script else grid.job_file
        for name, number in Counter(edited_inputs(completed, file)).items():
            say(f"WARNING: {name} was written after {counted(number, 'run')} began: if it differs, use another --out")
    statuses = [run.status for run in runs]
    if "waiting" in statuses or "unfinished" in statuses:
        raise Preempted(
            f"stopped with {statuses.count('completed')} of {len(runs)} completed; the same command goes on"
        )
    check_shared_files(record.journals)
    if "failed" in statuses:
        raise HpctrainError(f"{statuses.count('failed')} of {len(runs)} runs failed; the same command tries them again")
    return 0


if __name__ == "__main__":
    sys.exit(main())
