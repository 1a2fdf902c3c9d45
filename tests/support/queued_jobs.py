"""The throw-away Slurm as tests with several hosts see it, and the jobs in its queue."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

SECONDS = 60.0  # for an answer, on a very busy machine
LINES = 20  # of a log, in a failure's message
FINAL = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")
FIRST = {"JobState": "PENDING", "Restarts": "0"}  # of an element that Slurm does not tell from its array yet
# Hosts that are namespaces of one machine must not find out that they share its memory, and have the same cores.
APART = (
    "export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,vader,tcp UCX_TLS=tcp,self",  # vader: shared memory, in Open MPI 4 and 5
    "export PRTE_MCA_hwloc_default_binding_policy=none OMPI_MCA_hwloc_base_binding_policy=none",
)

Condition = Callable[[], bool]
Story = Generator[Condition, None, None]


@dataclass
class Cluster:
    """A Slurm whose hosts can be switched off.

    Attributes:
        folder: its files.
        scripts: those that started it.
        env: the environment in which its commands find it.
        work: the directory in which jobs are submitted.
        queue: what it said of each job at the last look.
    """

    folder: Path
    scripts: Path
    env: Mapping[str, str]
    work: Path
    queue: dict[str, dict[str, str]] = field(default_factory=dict)

    def ask(self, *command: str, **env: str) -> str:
        """What one of Slurm's commands answers."""
        done = subprocess.run(
            command,
            env={**self.env, **env},
            cwd=self.work,
            capture_output=True,
            text=True,
            errors="backslashreplace",
            check=False,
            timeout=SECONDS,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout.strip()

    def look(self) -> None:
        """At all jobs. An element of an array is called as Slurm calls it, 12_1."""
        for line in self.ask("scontrol", "show", "job", "--oneliner").splitlines():
            job = dict(re.findall(r"(\w+)=(\S*)", line))
            array, element = job.get("ArrayJobId"), job.get("ArrayTaskId")
            self.queue[f"{array}_{element}" if array else job["JobId"]] = job

    def switch_off(self, host: str) -> None:
        """Its processes are gone, and nobody is told."""
        subprocess.run([self.scripts / "host.sh", self.folder, "off", host], check=True, timeout=SECONDS)


@dataclass
class Job:
    """One job, or one element of an array, and its run."""

    cluster: Cluster
    number: str
    run_dir: Path
    failure: str = ""  # why the test gave up on it

    @property
    def now(self) -> Mapping[str, str]:
        """What Slurm said of it."""
        return self.cluster.queue.get(self.number, FIRST)

    @property
    def num_restarts(self) -> int:
        """How often it has queued up again, except after it had succeeded.

        Slurm 24.11 does that to a job that was once preempted with a GraceTime (SchedMD's ticket 25682).
        """
        controller = _printable(self.cluster.folder / "slurmctld.log")
        after_success = rf"JobId={self.number} WEXITSTATUS 0\n.*_job_complete: requeue JobId={self.number} "
        return int(self.now["Restarts"]) - len(re.findall(after_success, controller))

    @property
    def is_over(self) -> bool:
        """Whether it has ended for good, or has been given up."""
        return self.now["JobState"] in FINAL or bool(self.failure)

    def give_up(self, reason: str) -> None:
        """Cancel it, and keep the reason for the tests of this job. Other jobs go on."""
        if not self.is_over:
            self.cluster.ask("scancel", self.number)
        self.failure = self.failure or reason

    def has_queued_up_again(self, times: int) -> Condition:
        """Whether it has, so many times; it may run again by now."""
        return lambda: self.num_restarts >= times

    def waits_at(self, moment: str) -> Condition:
        """Whether it does; see bad_moments/sitecustomize.py."""
        return self._flag("at", moment).exists

    def let_go(self, moment: str) -> None:
        """Have it go on from there, unasked."""
        self._flag("at", moment).rename(self._flag("was-at", moment))

    def _flag(self, place: str, moment: str) -> Path:
        return Path(f"{self.run_dir}.{place}-{moment}")

    def ask_to_stop(self) -> None:
        """As Slurm does it before a time limit."""
        self.cluster.ask("scancel", "--signal=USR1", "--batch", self.number)

    @property
    def log(self) -> str:
        """Of the script and of all ranks. A crashing MPI may write any bytes."""
        return _printable(Path(f"{self.run_dir}.log"))

    @property
    def fate(self) -> str:
        """What became of it, in a line: for whoever reads a failure."""
        words = ("JobState", "Reason", "Restarts", "SubmitTime", "EligibleTime", "StartTime", "EndTime", "NodeList")
        return f"--- {self.run_dir.name}: " + " ".join(f"{word}={self.now[word]}" for word in words if word in self.now)

    @property
    def story(self) -> str:
        """What became of it, in a few lines."""
        controller = _printable(self.cluster.folder / "slurmctld.log").splitlines()
        events = [event for event in controller if f"JobId={self.number.partition('_')[0]}" in event]
        return "\n".join([self.fate, *events[-LINES:], *self.log.splitlines()[-LINES:]])

    @property
    def summary(self) -> dict:
        """How the run ended."""
        return json.loads((self.run_dir / "summary.json").read_text())

    @property
    def curves(self) -> list[tuple]:
        """Every line of metrics.jsonl, without what depends on time."""
        lines = [json.loads(line) for line in (self.run_dir / "metrics.jsonl").read_text().splitlines()]
        names = ("step", "epoch", "loss", "accuracy", "learning_rate", "samples", "test_loss", "test_accuracy")
        return [tuple(line.get(name) for name in names) for line in lines]

    @property
    def continued_after(self) -> list[int]:
        """The steps after which it went on, one for each start that found a checkpoint."""
        log = self.log
        if int(self.now["Restarts"]) > self.num_restarts:  # the last start has found its runs completed
            last_resume = log.rindex("resume: ")
            log = log[: log.index("already finished", last_resume)]
        return [int(step) for step in re.findall(r"continues +after step (\d+)", log)]


def tell(cluster: Cluster, stories: dict[Story, list[Job]], jobs: list[Job], seconds: float) -> None:
    """All stories, side by side; then wait for the ends of all jobs. If a story fails, its jobs are given up."""
    deadline = time.monotonic() + seconds
    waits: dict[Story, Condition] = dict.fromkeys(stories, lambda: True)
    while waits or not all(job.is_over for job in jobs):
        cluster.look()
        is_late = time.monotonic() > deadline
        for story, has_come in list(waits.items()):
            try:
                if has_come():
                    waits[story] = next(story)
                elif is_late or all(job.is_over for job in stories[story]):
                    raise AssertionError(f"it has not come past line {story.gi_frame.f_lineno}")
            except StopIteration:
                del waits[story]
            except (AssertionError, OSError, subprocess.SubprocessError) as error:
                del waits[story]
                for job in stories[story]:
                    job.give_up(f"{story.__name__}: {error}")
        for job in jobs:
            if is_late and not job.is_over:
                job.give_up(f"it has not ended in {seconds} s\n{cluster.ask('sinfo', '--Node', '--long')}")
        time.sleep(0.5)


def _printable(log: Path) -> str:
    if not log.exists():
        return "(no log)"
    return log.read_text(encoding="utf-8", errors="backslashreplace").replace("\0", "")
