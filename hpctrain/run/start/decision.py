"""The decision on a start: a pure function of the request and the evidence."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from hpctrain.checkpoint import manifest
from hpctrain.errors import SettingsError
from hpctrain.launch.environment import SETTINGS
from hpctrain.run.start.evidence import RunEvidence, SourceEvidence
from hpctrain.run.start.request import OF_SETTINGS, StartRequest


class StartKind(StrEnum):
    """What a start does. A refusal is an error."""

    NEW = "new"
    RESUME = "resume"
    FINISHED = "already finished"  # a resume, which makes steps only if the run has become longer
    BRANCH = "branch"
    ROLL_BACK = "roll back"


@dataclass(frozen=True)
class Start:
    """A decision, with all that led to it.

    Attributes:
        run: what the directory holds; None: the run gets a new one.
        reason: for the header.
        checkpoint: the one to load; None: the run's newest if it `resumes`, or else none.
    """

    request: StartRequest
    run: RunEvidence | None
    source: SourceEvidence | None
    kind: StartKind
    reason: str
    checkpoint: Path | None = None

    @property
    def resumes(self) -> bool:
        """Whether the line of history in the directory goes on."""
        return self.kind in (StartKind.RESUME, StartKind.FINISHED)

    @property
    def is_first(self) -> bool:
        """Whether the directory holds no run, and so has nothing to lose."""
        return self.run is None or not self.run.has_begun

    @property
    def has_saved(self) -> bool:
        """Whether the run in the directory has ever written a checkpoint."""
        return self.run is not None and self.run.has_saved

    @property
    def keeps_history(self) -> bool:
        """Whether the checkpoints in the directory, up to the loaded one, are the past of this run."""
        return self.resumes or (self.source is not None and self.source.is_own)

    @property
    def loads_other_run(self) -> bool:
        """Whether the checkpoint lies outside of the directory's own."""
        return self.checkpoint is not None and not (self.source and self.source.is_own)

    @property
    def resume_setting(self) -> str:
        """The value of run.resume that says the same."""
        if self.checkpoint:
            return str(self.checkpoint)
        return "auto" if self.resumes else "no"

    @property
    def predecessor(self) -> RunEvidence | None:
        """The run whose recorded settings hold."""
        if self.resumes:
            return self.run
        return self.source.run if self.source else None

    @property
    def is_of_other_round(self) -> bool:
        """Whether the same script has completed the run in another round of its loops, such as for another fold."""
        if self.run is None or self.kind != StartKind.FINISHED:
            return False
        earlier, stated = self.run.statement, self.request.statement
        return earlier.program == stated.program and earlier.loops not in ("", stated.loops)

    @property
    def is_same_command(self) -> bool:
        """Whether the command that last trained the run is launched again, by a supervisor."""
        return self.run is not None and _is_same_command(self.request, self.run)


def decide(request: StartRequest, run: RunEvidence | None, source: SourceEvidence | None) -> Start:
    """Raises SettingsError for a start that would lose or swap work."""
    if run and (request.run.resume == "auto" or _has_obeyed(request, run, source)):
        return _resume(request, run)
    if source:
        return _from_checkpoint(request, run, source)
    if run and run.has_checkpoint:
        raise SettingsError(
            f"{run.path} already holds checkpoints of a run: continue it with run.resume=auto, or give another run.dir"
        )
    reason = "no earlier run has a checkpoint" if request.run.resume == "auto" else "run.resume=no"
    return Start(request, run, None, StartKind.NEW, reason)


def check_unchanged(start: Start, now: RunEvidence) -> None:
    """Raise SettingsError if another job has trained in the directory between the decision and the lock."""
    before = start.run
    if before is None or not now.has_checkpoint:
        return
    if (now.record and now.record != before.record) or not (start.resumes or before.has_checkpoint):
        raise SettingsError(f"another job has written to {now.path} while this one was starting: start it again")


def lost_run_error(request: StartRequest, run: RunEvidence) -> SettingsError:
    """For a run that has had checkpoints, and of which none can be found."""
    saved = run.identity.saved_step if run.identity else run.ended_step
    until = f" up to step {saved:,}" if saved > 0 else ""
    witness = f", as its {run.witness} shows" if run.witness else ""
    remedy = "Put them back, or name a backup with checkpoint.backup"
    if run.backup_place:
        remedy = f"Nor are they in {run.backup_place}: if that disk is not mounted, mount it, and start again"
    setting = f"{SETTINGS}=run.resume=no" if request.is_script else "run.resume=no"
    return SettingsError(
        f"the run in {run.path} had checkpoints{until}{witness}, but they are gone. {remedy}. To begin at step 0, "
        f"set {setting}"
    )


def _is_same_command(request: StartRequest, run: RunEvidence) -> bool:
    return request.is_supervised and run.identity is not None and run.identity.command == request.command


def _has_obeyed(request: StartRequest, run: RunEvidence, source: SourceEvidence | None) -> bool:
    """Whether run.resume has had its effect. Under a supervisor it applies to the first launch only."""
    if _is_same_command(request, run) and (request.is_restart or run.has_checkpoint or source):
        return True
    if not (request.is_supervised and request.has_outer_dir and run.has_checkpoint):
        return False
    if source is None:  # another command asks for a new run; a run without an id has not recorded its command
        return request.is_restart and run.identity is None
    if source.is_own or source.is_set_aside:
        return False
    # A branch is submitted again, with more epochs for example. Without an id, its origin is not known.
    return run.identity is None or _began_with(run, source)


def _began_with(run: RunEvidence, source: SourceEvidence) -> bool:
    parent = run.identity.parent if run.identity else None
    return parent is not None and parent.checkpoint == str(source.path)


def _resume(request: StartRequest, run: RunEvidence) -> Start:
    def start(kind: StartKind, reason: str, checkpoint: Path | None = None) -> Start:
        return Start(request, run, None, kind, reason, checkpoint)

    if run.has_checkpoint:
        if (run.status, run.ended_step) == ("completed", run.newest_step):
            return start(StartKind.FINISHED, f"the run was completed after step {run.ended_step:,}")
        return start(StartKind.RESUME, "the directory holds checkpoints of this run")
    if run.has_backup:
        return start(StartKind.RESUME, "the directory has lost its checkpoints, and the backup has them")
    if run.witness:
        raise lost_run_error(request, run)
    if not run.has_begun or bool(run.recorded("origin", "script")) != request.is_own_loop:
        _check_job_is_given(request, run)
        searched = f", and {run.backup_place} has no backup of one" if run.backup_place else ""
        return start(StartKind.NEW, f"the directory holds no run{searched}")
    if run.identity and run.identity.parent:
        origin = Path(run.identity.parent.checkpoint)
        return start(StartKind.RESUME, f"the run has no checkpoint yet, and began with {origin}", origin)
    return start(StartKind.RESUME, "the run has no checkpoint yet")


def _check_job_is_given(request: StartRequest, run: RunEvidence) -> None:
    """Raise SettingsError if the command relies on the settings of a failed start, and would train the packaged job."""
    if run.failed_job and request.is_packaged and (run.failed_job, request.job) != (OF_SETTINGS, OF_SETTINGS):
        raise SettingsError(
            f"the first start in {run.path} has failed before its first step, so it has left no settings to resume: "
            f"give the whole command again, with {run.failed_job}. To train the built-in job there, set run.resume=no"
        )


def _from_checkpoint(request: StartRequest, run: RunEvidence | None, source: SourceEvidence) -> Start:
    def start(kind: StartKind, reason: str) -> Start:
        return Start(request, run, source, kind, reason, request.checkpoint)

    if run is None or not run.has_checkpoint:
        return start(StartKind.BRANCH, f"run.resume names {request.run.resume}")
    newest = max(run.newest_step, run.identity.saved_step if run.identity else run.ended_step)
    if source.is_own and source.path.name == manifest.name_of(newest):
        return start(StartKind.RESUME, "run.resume names the newest checkpoint of this run")
    if not _is_related(request, run, source):
        raise SettingsError(
            f"{run.path} holds another run than that of {request.run.resume}, with checkpoints up to step "
            f"{run.newest_step:,}: give the branch another run.dir, or resume that run with run.resume=auto"
        )
    return start(StartKind.ROLL_BACK, f"run.resume names {request.run.resume}, and the run has got to step {newest:,}")


def _is_related(request: StartRequest, run: RunEvidence, source: SourceEvidence) -> bool:
    """Whether the checkpoint may be of the run's own past. In doubt it is, since a roll-back deletes nothing."""
    if source.is_own or source.is_set_aside or _began_with(run, source):
        return True
    if run.identity and source.identity:
        return source.identity.id in run.identity.lineage
    return source.run is None or run.recorded("run", "resume") == request.run.resume
