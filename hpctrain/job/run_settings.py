"""The settings of a `Run`: the part of a job's that does not depend on what is trained."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from hpctrain.errors import SettingsError
from hpctrain.job.load import job_of
from hpctrain.job.settings import Checkpoint, Comm, Job, Privacy, Run
from hpctrain.job.source import JobSource

_OF_SCRIPTS = ("run.", "checkpoint.", "privacy.", "comm.stall_", "comm.check", "training.max_steps")
_OF_LAUNCH = ("run.local_ranks", "run.stage", "run.forecast")


@dataclass(frozen=True)
class RunSettings:
    """The sections of the settings; `max_steps` is that of `training`."""

    run: Run
    checkpoint: Checkpoint
    comm: Comm
    max_steps: int = 0
    privacy: Privacy = field(default_factory=Privacy)

    @classmethod
    def of_job(cls, job: Job) -> RunSettings:
        """Those of a job."""
        return cls(job.run, job.checkpoint, job.comm, job.training.max_steps, job.privacy)

    def tables(self) -> dict[str, Any]:
        """By section, as in job.json."""
        tables = {name: getattr(self, name).model_dump() for name in ("run", "checkpoint", "comm", "privacy")}
        return {**tables, "training": {"max_steps": self.max_steps}}


def script_settings(overrides: Sequence[str]) -> RunSettings:
    """The settings of a script, from `section.key=value`. Raises SettingsError, also for those of jobs alone."""
    return RunSettings.of_job(script_job(JobSource(None, overrides, is_empty=True, is_script=True)))


def is_of_scripts(name: str) -> bool:
    """Whether a script with `Run` takes the setting "section.key"."""
    return name.startswith(_OF_SCRIPTS) and not name.startswith(_OF_LAUNCH)


def script_job(source: JobSource) -> Job:
    """The same as a job, whose other sections say nothing."""
    for name in sorted(source.given):
        if source.value(name) is not None and not is_of_scripts(name):
            raise SettingsError(
                f"{name} only works in jobs. A script with hpctrain.Run takes training.max_steps, comm.check, "
                "comm.stall_seconds, comm.stall_action, and the settings of [checkpoint], [privacy] and [run], except "
                "local_ranks, stage and forecast: pass others to distribute() or to your own code"
            )
    # A script prepares its own data, so the rules of privacy for those of a job do not apply.
    return job_of(source.with_overrides(["data.normalize=none"]))
