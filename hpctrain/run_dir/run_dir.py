"""Run directory: the paths of all files of a run.

    runs/<job>/latest -> 2026-11-21T10-15-30
    runs/<job>/2026-11-21T10-15-30/
      job.json          every setting; see `job/record.py`
      identity.json     the id of the run, and its parent; see `identity.py`
      environment.json  versions, nodes, GPUs, git
      preparation.npz   preparation of samples for the model
      survey.json.gz    what was found in the data, so that a resume need not read them
      run.json          ranks, model, data, number of steps; written when training begins
      metrics.jsonl     one JSON object for each logged step
      summary.json      status and results; see `status.py`
      restarts.json     the failures that a supervisor has recovered from
      own-saves.json    which saves of an unchanged script are complete; see `adopt/own_saves.py`
      resume-advice.txt the argument that such a script may need to resume
      backup.json       the folder of this run in the store of checkpoint.backup
      privacy.key, privacy.steps   the secret and the ledger of DP-SGD; see `privacy/ledger.py`
      steps.npz         seconds of the last steps of every rank, by section
      curves.png        loss and accuracy
      pipeline.png      which stage of a pipeline computed what at which time
      trace.json        a timeline of every rank, with run.trace
      profile/rank-0.json     torch's trace of some steps, with run.profile
      metrics.prom, tensorboard/, mlflow/, wandb/   metrics for other programs, with run.metrics_to
      logs/rank-0000.log
      logs/rank-0000.flight   the last calls of a rank; on a cluster node-0000.flight, those of a node's ranks
      logs/stalls.txt         reports of stalls
      logs/next-steps.json    what followed a script's last saves; see `run/comparing/next_steps.py`
      checkpoints/step-00000100/
      base-5d41402abc4b/      the pretrained model, with checkpoint.keep_base
      script-files/     what an unchanged script needs again of its own files; see `adopt/lightning_files.py`
      code/             the snapshot of `submit --snapshot`
      run-2/            the second run of a script that has got this directory from its launcher
      set-aside/1/      what a roll-back has left behind; see `set_aside.py`
      .supervised       while a supervisor would start the run again
      .lock             held by the job that writes here: see `launch/directory_lock.py`

Other modules get these paths from `RunDir`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from hpctrain.base.whole_file import why_not_written
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.storage import Storage
from hpctrain.errors import DataError, EnvironmentProblem
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.settings import Run
from hpctrain.run_dir.trust import check_owners, check_writers
from hpctrain.security.access import Access
from hpctrain.security.cipher import SecretKey
from hpctrain.security.record_seal import check_seal

RUNS = Path("runs")
"""The folder of run directories, in the working directory."""

LATEST = "latest"
"""The link to the newest run of a job."""

STAMP = "%Y-%m-%dT%H-%M-%S"
"""The name of a new run directory."""


@dataclass(frozen=True)
class RunDir:
    """The directory of one run. Rank 0 makes it with `open`; other ranks use `RunDir(path)`."""

    path: Path
    key: SecretKey | None = None  # of an encrypted run, once it is unlocked

    @classmethod
    def open(cls, run: Run, access: Access | None = None) -> RunDir:
        """The directory run.dir, or without that setting a new one; created if it does not exist. Only rank 0.

        `access`: by default that of `run`. Raises EnvironmentProblem if it cannot be created, and see `trust.py`.
        """
        access = run.access if access is None else access
        path = Path(run.dir) if run.dir else None
        try:
            opened = cls(path) if path else cls(_new(RUNS / run.name, datetime.now(), access))
            opened._check_continued(run)  # before the permissions change
            access.make_folder(opened.path)
            folders = opened.path, opened.checkpoints, opened.stalls.parent
            check_owners(run, (entry for folder in folders for entry in folder.glob("*")))
            opened.restrict(access)
            for folder in (opened.checkpoints, opened.logs):
                folder.mkdir(exist_ok=True)
                if access.is_too_open(opened.path):  # the user has made it, and may keep other files in it
                    access.restrict(folder)
        except OSError as error:
            where = path or RUNS / run.name
            raise EnvironmentProblem(
                f"the run directory {where} cannot be created (in {Path.cwd()}): {why_not_written(error, where)}; "
                "set run.dir=... to a writable location"
            ) from error
        return opened

    def _check_continued(self, run: Run) -> None:
        if run.resume == "auto" and self.has_checkpoint:
            check_writers(run, self.path, [self.job, self.checkpoints, *self.checkpoints.rglob("*")])
        elif run.resume not in ("no", "auto"):
            check_writers(run, Path(run.resume), Path(run.resume).glob("*"))

    def restrict(self, access: Access) -> None:
        """Set the permissions of the files that the run has so far. Raises OSError."""
        for path in self.entries() if access else ():
            access.restrict_tree(path)

    def entries(self) -> Iterator[Path]:
        """The files and folders of hpctrain, apart from those of DP-SGD. The user may keep other files here."""
        yield from (self.job, self.identity, self.backup, *self.backed_up, self.path / ".lock")
        yield from (self.steps, self.curves, self.pipeline, self.trace, self.prometheus)
        yield from (self.checkpoints, self.stalls.parent, self.tensorboard, self.mlflow, self.wandb, self.set_aside)
        yield from (self.own_saves, self.resume_advice, self.survey, self.profile)
        yield from self.kept_bases()

    def kept_bases(self) -> list[Path]:
        """The copies of `checkpoint.keep_base`, without the user's links to other folders."""
        return [path for path in sorted(self.path.glob(f"base-{'[0-9a-f]' * 12}/")) if not path.is_symlink()]

    def make_latest(self) -> None:
        """Point the link beside the directory to it."""
        partial = self.path.with_name(f".{LATEST}.{os.getpid()}")
        with contextlib.suppress(OSError):  # not every file system has symbolic links
            partial.symlink_to(self.path.name)
            os.replace(partial, self.path.with_name(LATEST))
        with contextlib.suppress(OSError):
            partial.unlink()  # it is left if a copy has made a directory of the link

    @property
    def resumed_from(self) -> Path:
        """Only of a script that saves by itself. By its text a batch script sees whether starts get further."""
        return self.path / ".resumed-from"

    @property
    def own_saves(self) -> Path:
        """Only of a script with {newest:PATTERN}: see `adopt/own_saves.py`."""
        return self.path / "own-saves.json"

    @property
    def resume_advice(self) -> Path:
        """Only of a plain loop that has not been seen to resume: written at a stop, and at the end of a rehearsal."""
        return self.path / "resume-advice.txt"

    @property
    def identity(self) -> Path:
        """See `identity.py`."""
        return self.path / "identity.json"

    @property
    def set_aside(self) -> Path:
        """See `set_aside.py`."""
        return self.path / "set-aside"

    @property
    def script_files(self) -> Path:
        """See `adopt/lightning_files.py`."""
        return self.path / "script-files"

    @property
    def code(self) -> Path:
        """The snapshot of the code, if the run was submitted with one."""
        return self.path / "code"

    def further_runs(self) -> list[RunDir]:
        """Those of a script whose first run is this one."""
        return [RunDir(path) for path in sorted(self.path.glob("run-[0-9]*/"))]

    def set_aside_runs(self) -> list[RunDir]:
        """The run directories in that folder, from the oldest."""
        paths = [path for path in self.set_aside.glob("*/") if path.name.isdecimal()]
        return [RunDir(path) for path in sorted(paths, key=lambda path: int(path.name))]

    @property
    def job(self) -> Path:
        """All settings of the run."""
        return self.path / "job.json"

    @property
    def environment(self) -> Path:
        """Versions, MPI, nodes, GPUs, git."""
        return self.path / "environment.json"

    @property
    def privacy(self) -> tuple[Path, Path]:
        """The secret of a differentially private run, and the journal of its steps."""
        return self.path / "privacy.key", self.path / "privacy.steps"

    @property
    def preparation(self) -> Path:
        """The preparation of samples for the model: see `data/preparation_file.py`."""
        return self.path / "preparation.npz"

    @property
    def survey(self) -> Path:
        """See `data/survey_record.py`. A backup does without it."""
        return self.path / "survey.json.gz"

    @property
    def begin(self) -> Path:
        """Ranks, model, data and number of steps; written when training begins or continues."""
        return self.path / "run.json"

    @property
    def metrics(self) -> Path:
        """One JSON object for each logged step, one per line."""
        return self.path / "metrics.jsonl"

    @property
    def summary(self) -> Path:
        """The result of the run."""
        return self.path / "summary.json"

    @property
    def restarts(self) -> Path:
        """See `restarts.py`."""
        return self.path / "restarts.json"

    @property
    def supervised(self) -> Path:
        """An empty file that is there while a supervisor would start the run again."""
        return self.path / ".supervised"

    @property
    def backup(self) -> Path:
        """See `run_dir/backup_identity.py`."""
        return self.path / "backup.json"

    @property
    def backed_up(self) -> tuple[Path, ...]:
        """The files that a backup takes along, besides the checkpoints, job.json and identity.json."""
        return self.environment, self.preparation, self.begin, self.metrics, self.summary, self.restarts

    @property
    def logs(self) -> Path:
        """The folder of logs, flight records and reports of stalls."""
        return self.path / "logs"

    @property
    def steps(self) -> Path:
        """Seconds of the last steps: for each section of a step an array (steps, ranks)."""
        return self.path / "steps.npz"

    @property
    def curves(self) -> Path:
        """A picture of loss and accuracy."""
        return self.path / "curves.png"

    @property
    def pipeline(self) -> Path:
        """A picture of a step of a pipeline: which stage computed what at which time."""
        return self.path / "pipeline.png"

    @property
    def trace(self) -> Path:
        """A timeline of every rank."""
        return self.path / "trace.json"

    @property
    def profile(self) -> Path:
        """The folder of the traces of torch's profiler."""
        return self.path / "profile"

    @property
    def prometheus(self) -> Path:
        """Current metrics for Prometheus."""
        return self.path / "metrics.prom"

    @property
    def tensorboard(self) -> Path:
        """The folder of TensorBoard's event files."""
        return self.path / "tensorboard"

    @property
    def mlflow(self) -> Path:
        """The folder with the id of the run in MLflow; also MLflow's store, if it has no other."""
        return self.path / "mlflow"

    @property
    def wandb(self) -> Path:
        """The folder with the files of Weights & Biases, and the id of the run there."""
        return self.path / "wandb"

    @property
    def dashboard_ids(self) -> tuple[Path, ...]:
        """The files with the ids of the run in MLflow and in Weights & Biases."""
        return self.mlflow / "run.json", self.wandb / "run.json"

    @property
    def checkpoints(self) -> Path:
        """The folder of the checkpoints."""
        return self.path / "checkpoints"

    @property
    def storage(self) -> Storage:
        """Writes, lists and reads the checkpoints."""
        return Folder(self.checkpoints, self.key)

    def authentic_record(self) -> JobRecord:
        """The job.json, for a reader that runs the code which it names. Raises InputError."""
        try:
            text = self.job.read_text("utf-8-sig", "replace") or "\n"  # an empty file is damaged, not missing
        except OSError as error:
            raise DataError(f"{self.job} cannot be read: {error.strerror}") from None
        check_seal(text, self.key, self.job, "remove it to use its copy in the checkpoint")
        return read_record(self.job, text)

    @property
    def has_checkpoint(self) -> bool:
        """Whether there is a checkpoint, complete or not; also one that was being replaced when its job was killed."""
        return bool(self.storage.names())

    def remove_partial_files(self) -> None:
        """Those that killed ranks were writing: each may be as large as the metrics. Only the holder of the lock."""
        for path in self.path.glob(".*.[0-9]*.partial"):
            if path.suffixes[0] in (".json", ".jsonl", ".npz", ".png", ".prom"):  # an export may be under way
                with contextlib.suppress(OSError):
                    path.unlink()

    def remove_empty_checkpoints(self) -> None:
        """The folders that a purge of files has left. Only the holder of the lock."""
        for name in self.storage.names():
            with contextlib.suppress(OSError):
                (self.checkpoints / name).rmdir()

    def rank_log(self, rank: int) -> Path:
        """The log of one rank, with the traceback of its failure."""
        return self.logs / f"rank-{rank:04d}.log"

    def flight(self, rank: int) -> Path:
        """The flight record of one rank."""
        return self.logs / f"rank-{rank:04d}.flight"

    def node_flights(self, node: int) -> Path:
        """The copy of the flight records of a node, in place of those of its ranks."""
        return self.logs / f"node-{node:04d}.flight"

    def remove_flights(self) -> None:
        """Those of an earlier start, which may have had other ranks. Only the holder of the lock."""
        for path in (*self.flights(), *self.path.glob("logs/.node-*.partial")):
            with contextlib.suppress(OSError):
                path.unlink()

    def flights(self) -> list[Path]:
        """The existing flight records, by rank or by node."""
        return sorted([*self.path.glob("logs/rank-*.flight"), *self.path.glob("logs/node-*.flight")])

    @property
    def next_steps(self) -> Path:
        """See `run/comparing/next_steps.py`. A backup does without it."""
        return self.logs / "next-steps.json"

    @property
    def stalls(self) -> Path:
        """The reports of stalls."""
        return self.logs / "stalls.txt"


def _new(folder: Path, now: datetime, access: Access) -> Path:
    """Make a directory named after the time, with a number if runs start in the same second."""
    stamp = now.strftime(STAMP)
    number = 1
    while True:
        path = folder / (stamp if number == 1 else f"{stamp}-{number}")
        try:
            access.make_parents(path)
            path.mkdir(0o700 if access else 0o777)
        except FileExistsError:
            number += 1
        else:
            access.limit_new_folder(path)
            if not (folder / LATEST).exists():  # else only a start that is not refused takes the link
                RunDir(path).make_latest()
            return path
