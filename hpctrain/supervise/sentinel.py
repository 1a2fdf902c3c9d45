"""Sentinels: a process on each node of a Slurm job, for what the supervisor's node can no longer do.

    python -m hpctrain.supervise.sentinel NAME FOLDER SUPERVISOR_NODE NUM_NODES

- With `sbatch --no-kill`, a job that loses the node of its batch script stays RUNNING without any process, or fails if
  that node was set DOWN by command. The sentinels requeue it.
- A cancelled job can start no further step. So the sentinels remove the supervisor's folder from each node's memory.

They are one step, which outlives its srun and any of its nodes. The guard keeps it running, and writes a heartbeat.
Only Slurm's word ends a job: the heartbeat just spares the controller their questions while all is well.
"""

from __future__ import annotations

import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import say
from hpctrain.launch.environment import poll_seconds, slurm_node
from hpctrain.launch.slurm_hosts import expand_hosts
from hpctrain.launch.step_gpus import environment_without_gpus
from hpctrain.resilience.stop_request import SIGNALS
from hpctrain.supervise.nodes import ask_slurm, step_on_each, still_allocated, this_job
from hpctrain.supervise.sweep import has_processes, remove_memory

HEARTBEAT_SECONDS = 4.0

_HEARTBEAT = "heartbeat"
_LOOK_SECONDS = 10.0
_NUM_ASKING = 16  # sentinels that ask Slurm at one look, on average, however large the job is
_SECONDS_FOR_RANKS = 3.0  # after SIGTERM; SIGKILL follows after Slurm's KillWait, by default 30 s
_SECONDS_TO_END = 2.0
_MAX_RETRY_SECONDS = 600.0  # a job has a limited number of steps
_STARTS_BEFORE_WARNING = 3
# The step goes on if a node or a task is lost, and keeps no memory from the ranks.
_STEP_OPTIONS = ("--job-name=sentinel", "--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--mem=0")


class SentinelStep:
    """The guard's end of the sentinels."""

    def __init__(self, name: str, folder: Path) -> None:
        """`name`: of the supervisor; `folder`: see `Supervision`."""
        self._name, self._folder = name, folder
        self._srun: subprocess.Popen[bytes] | None = None
        self._num_starts = 0
        self._retry_at = 0.0

    def keep_alive(self, nodes: Sequence[str]) -> None:
        """Write the heartbeat, and start the step on these nodes if it does not run."""
        with suppress(OSError):
            (self._folder / _HEARTBEAT).write_text(str(time.time()))
        if time.monotonic() < self._retry_at or (self._srun and self._srun.poll() is None):
            return
        pause = min(HEARTBEAT_SECONDS * self._num_starts**2, _MAX_RETRY_SECONDS)
        self._retry_at = time.monotonic() + max(pause, poll_seconds())
        self._num_starts += 1
        step = [*step_on_each(still_allocated(nodes)), *_STEP_OPTIONS]
        sentinel = [sys.executable, "-m", __name__, self._name, str(self._folder), slurm_node(), str(len(nodes))]
        with suppress(OSError):
            errors: int | None = subprocess.DEVNULL  # srun would repeat all that Slurm says to the ranks
            if self._num_starts == _STARTS_BEFORE_WARNING and len(nodes) > 1:
                errors = None
                say(
                    "hpctrain: supervisor: the step that watches this node does not stay running. Without it, the job "
                    "is not requeued if this node is lost, unless sbatch has --no-kill=off",
                    file=sys.stderr,
                )
            self._srun = subprocess.Popen(
                [*step, *sentinel], stdin=subprocess.DEVNULL, stderr=errors, env=environment_without_gpus()
            )

    def end(self) -> None:
        """End the step. In a job that Slurm is ending, this leaves the sentinels their time to clean up."""
        if self._srun:
            self._srun.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._srun.wait(_SECONDS_TO_END)
            self._srun.kill()
            self._srun.wait()


def requeue_if_lost(node: str) -> bool:
    """Requeue this job, or else cancel it, if Slurm says that it has lost its batch script with this node."""
    job = this_job()
    if not _has_lost_its_script(job, node):
        return False
    number = job["JobId"]
    if "ArrayTaskId" in job:
        number = f"{job['ArrayJobId']}_{job['ArrayTaskId']}"  # a number alone can mean the whole array
    if job.get("Requeue") == "0":
        ask_slurm(["scancel", number])
    else:
        ask_slurm(["scontrol", "requeue", number])
    return True


def _has_lost_its_script(job: Mapping[str, str], node: str) -> bool:
    if job.get("BatchFlag", "0") == "0" or job.get("BatchHost") != node:
        return False
    if job["JobState"] == "RUNNING":
        return node not in expand_hosts(job["NodeList"])
    # On a node that is set DOWN but still answers, Slurm kills the script. A cancelled job has no such reason.
    has_failed = job.get("Reason", "").startswith(("JobLaunchFailure", "RaisedSignal"))
    return has_failed and job.get("ExitCode") == "0:9" and "ResizeTime" in job


def _watch(name: str, folder: Path, supervisor_node: str, num_nodes: int) -> None:
    # Signals for the ranks reach all steps of a job.
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    heartbeat, is_ending = "", False
    while not is_ending:
        received = signal.sigtimedwait([signal.SIGTERM], max(_LOOK_SECONDS, poll_seconds()))
        is_ending = received is not None and received.si_signo == signal.SIGTERM
        before = heartbeat
        with suppress(OSError):
            heartbeat = afresh(folder / _HEARTBEAT, is_polled=True).read_text()
        asks = (is_ending or heartbeat == before) and random.random() < _NUM_ASKING / num_nodes
        if asks and requeue_if_lost(supervisor_node):
            shutil.rmtree(folder, ignore_errors=True)
    # Ranks that are still saving may be killed together with this process. They need nothing in the folder to save.
    deadline = time.monotonic() + _SECONDS_FOR_RANKS
    while has_processes(name):
        if time.monotonic() > deadline:
            remove_memory(name)
        time.sleep(0.2)
    remove_memory(name)


if __name__ == "__main__":
    _watch(sys.argv[1], Path(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
