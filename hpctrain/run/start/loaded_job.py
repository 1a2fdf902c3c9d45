"""`LoadedJob`: the result of `load.py`, which a run keeps."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from hpctrain.base.url import without_credentials
from hpctrain.job.describe import by_full_name
from hpctrain.job.inherit import OF_ONE_START
from hpctrain.job.record import FileSettings, JobRecord
from hpctrain.job.settings import Job
from hpctrain.run.start.decision import Start


@dataclass(frozen=True)
class LoadedJob:
    """A start with its settings.

    Attributes:
        record: of the run that it continues, if any.
        notes: for the user.
        changes: by the name of each setting that differs from the record, how.
        job_file: for its record.
    """

    job: Job
    start: Start
    record: JobRecord | None = None
    notes: tuple[str, ...] = ()
    changes: Mapping[str, str] = field(default_factory=dict)
    job_file: FileSettings = field(default_factory=FileSettings)

    @property
    def has_other_arguments(self) -> bool:
        """Whether the recorded run is that of a script whose arguments were not those of this process."""
        script = self.record.script if self.record else ()
        return bool(script) and [*script[1:]] != [*map(without_credentials, sys.argv[1:])]

    @property
    def is_same_job(self) -> bool:
        """Whether it has the settings of the recorded run, as far as its results depend on them."""
        if self.has_other_arguments:
            return False
        return all(name.startswith(("run.", "comm.", "parallel.", "checkpoint.backup")) for name in self.changes)

    def is_job_of(self, record: JobRecord) -> bool:
        """The same for another record."""
        now = by_full_name(self.job.model_dump())
        changed = {name for name, value in record.settings.items() if now.get(name, value) != value} - OF_ONE_START
        return replace(self, record=record, changes=dict.fromkeys(changed, "")).is_same_job
