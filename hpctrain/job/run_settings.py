"""The settings of a `Run`: the part of a job's that does not depend on what is trained."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.errors import SettingsError
from hpctrain.job.describe import facts_of, with_trait
from hpctrain.job.load import job_of
from hpctrain.job.sections.facts import Trait
from hpctrain.job.settings import Checkpoint, Comm, Job, Privacy, Run
from hpctrain.job.source import JobSource

_SECTIONS_OF_SCRIPTS = ("run.", "checkpoint.", "privacy.")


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
    facts = facts_of(name)
    traits = facts.traits if facts else Trait.NONE
    return Trait.SCRIPTS in traits or (name.startswith(_SECTIONS_OF_SCRIPTS) and Trait.JOBS_ONLY not in traits)


def script_job(source: JobSource) -> Job:
    """The same as a job, whose other sections say nothing."""
    for name in sorted(source.given):
        # For an unknown name, `job_of` suggests the setting that was meant.
        if facts_of(name) and source.value(name) is not None and not is_of_scripts(name):
            raise SettingsError(
                f"{name} only works in jobs. A script with hpctrain.Run takes {', '.join(with_trait(Trait.SCRIPTS))}, "
                "and the settings of [checkpoint], [privacy] and [run], except "
                f"{listed(with_trait(Trait.JOBS_ONLY))}: pass others to distribute() or to your own code"
            )
    # A script prepares its own data, so the rules of privacy for those of a job do not apply.
    return job_of(source.with_overrides(["data.normalize=none"]))
