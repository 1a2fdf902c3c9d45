"""`submit --doctor`, on the login node: the job that tests a site profile, the wait for it, and its report."""

from __future__ import annotations

import argparse
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.base.printable import say, shell_line
from hpctrain.doctor.findings import show
from hpctrain.doctor.job_report import STOP_FILE, is_requeued_early, read_findings, refusal
from hpctrain.errors import EnvironmentProblem, HpctrainError, InputError
from hpctrain.launch.environment import SETTINGS, given_settings
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.slurm import queue
from hpctrain.slurm.account import Account
from hpctrain.slurm.chain import ChainProgress
from hpctrain.slurm.follow import Lines, follow
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import CHAIN_PREFIX
from hpctrain.slurm.site import Site

_NAME = "doctor"
_MINUTES = "15"
_NOT_FOR_THE_DOCTOR = ("array", "snapshot", "standby", "spare_nodes", "min_ranks", "over", "ranks_per_run", "out")
_BEFORE_SETUP = (
    "# The doctor starts at most twice. When its ranks ask for it, this shell gets the signal of a near time limit.",
    '[ "${SLURM_RESTART_COUNT:-0}" -le 1 ] || exit 1',
    f'(while sleep 1 && kill -0 $$; do rm -- "$run_dir"/{STOP_FILE} && kill -USR1 $$; done &>/dev/null &)',
)


def as_doctor_job(given: argparse.Namespace, site: Site, script: UserScript | None) -> UserScript:
    """Fill in the options of `submit`; returns the script of the job, which needs `with_sizes`. Raises InputError."""
    _check_options(given, script)
    given.job = [f"run.name={_NAME}", "run.curves=false"]
    given.time = given.time or _MINUTES
    given.restarts = 0  # the ranks would only fail again
    requested = Account.of(SlurmResources(nodes=given.nodes), site)
    if given.gpus_per_node is None and requested.gpus_per_node and not requested.gpus_follow_ranks:
        given.ranks_per_node = given.ranks_per_node or requested.gpus_per_node
    elif given.gpus_per_node is None:
        given.gpus_per_node = site.gpus_per_node or 0
    return UserScript("hpctrain.doctor.job_ranks", is_module=True)


def with_sizes(batch: SlurmResources, site: Site) -> SlurmResources:
    """The job, whose ranks are told what they must find."""
    assert batch.script
    account = Account.of(batch, site)
    sizes = (account.nodes, account.ranks, account.gpus_per_node or int(account.has_gpus))
    return replace(batch, script=replace(batch.script, arguments=tuple(map(str, sizes))), before_setup=_BEFORE_SETUP)


def _check_options(given: argparse.Namespace, script: UserScript | None) -> None:
    if script or given.job:
        raise InputError(f"--doctor runs a job of its own: omit {script.target if script else given.job[0]}")
    for name in _NOT_FOR_THE_DOCTOR:
        if getattr(given, name):
            raise InputError(f"--{name.replace('_', '-')} does not work with --doctor: omit it")
    if given.restarts:
        raise InputError("--restarts does not work with --doctor, which reports the first failure: omit it")
    if given.chain not in (0, 2):
        raise InputError(f"--doctor tests a chain with two jobs: use --chain 2, not {given.chain}")
    if given_settings():
        raise InputError(f"--doctor runs a job of its own: unset {SETTINGS}")


def run_doctor_job(submit: Callable[[], tuple[list[queue.JobId], Path]], poll_seconds: int, shows_log: bool) -> int:
    """Call `submit`, which returns the jobs and their log; wait, and print the report. Returns the exit code."""
    try:
        jobs, log = submit()
    except EnvironmentProblem as refused:
        if not str(refused).startswith("sbatch failed"):
            raise
        return show([refusal(str(refused))])
    chain = ChainProgress(jobs, _chain_file(log))

    def look() -> queue.JobState | None:
        state = chain.look()
        if state and not state.is_over and (state.is_past_a_limit or is_requeued_early(_text(log))):
            for job in reversed(jobs):
                with suppress(EnvironmentProblem):  # it has ended
                    queue.cancel(job)
            _chain_file(log).unlink(missing_ok=True)
            return queue.JobState("CANCELLED", state.reason if state.is_past_a_limit else "")
        return state

    later = shell_line(["hpctrain", "doctor", "--job", str(log)])
    if jobs[0].cluster:
        later = f"SLURM_CLUSTERS={jobs[0].cluster} {later}"
    say(f"Ctrl-C leaves the job running. Its report is then shown by: {later}")
    screen = Lines(sys.stdout) if shows_log else _States(sys.stdout)
    try:
        state = follow(look, log, screen, summary=RunDir(log.with_suffix("")).summary, poll_seconds=poll_seconds)
    except KeyboardInterrupt:
        say(f"\njob {jobs[0]} continues; for its report: {later}", file=sys.stderr)
        return HpctrainError.exit_code
    say("")
    if state and queue.JobState("PENDING", state.reason).is_past_a_limit:
        return show([refusal(f"the job could never start ({state.reason}), and is cancelled")])
    return _report(log, state)


def show_doctor_job(log: Path) -> int:
    """`hpctrain doctor --job LOG`: print the report of an earlier job; returns the exit code. Raises HpctrainError."""
    named = re.fullmatch(r"slurm-(\d+)\.log", log.name)
    if not named or log.absolute().parent.name != _NAME or not log.parent.is_dir():
        raise InputError(f"{log} is not the log of a job of submit --doctor, such as runs/{_NAME}/slurm-1234.log")
    numbers = _text(_chain_file(log)).split() or [named[1]]
    state = ChainProgress([*map(queue.JobId, numbers)], _chain_file(log)).look()
    if state and not state.is_over:
        raise HpctrainError(f"job {named[1]} is still {state}: ask again later")
    return _report(log, state)


def _report(log: Path, state: queue.JobState | None) -> int:
    code = show(read_findings(_text(log), str(state or "over")))
    if code == 0:
        shutil.rmtree(log.with_suffix(""), ignore_errors=True)  # the run directory
        return code
    with suppress(OSError):
        log.with_suffix("").rmdir()  # if no run has begun
    say(f"Names in backquotes are keys of the site profile. The log of the job is {log}")
    return code


def _chain_file(log: Path) -> Path:
    return log.with_name(CHAIN_PREFIX + log.stem.removeprefix("slurm-"))


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


class _States(Lines):
    """Shows the states of the job, without its log."""

    def say(self, text: str) -> None:
        if re.fullmatch(r"--- .*\n", text):
            super().say(text)
