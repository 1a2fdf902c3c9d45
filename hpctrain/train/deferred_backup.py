"""In a large job only rank 0 asks the store of backups for the settings of a lost run, after the ranks have joined."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter

from hpctrain.backup.restore import backed_up_record
from hpctrain.errors import HpctrainError, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.settings import Run
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run_dir.continued_job import BackedUpRecord, LoadedJob

MOST_ASKING = 64
"""Up to this number of ranks, each asks before it joins the others."""

_FOR_JOINING = ("run.threads", "training.reproducible", "comm.tuning_file", "comm.device_path", "comm.thread_level")


class DeferredBackup:
    """Loads a job before the ranks join, and again afterwards if a backup has settings for it."""

    def __init__(self, load: Callable[[BackedUpRecord], LoadedJob]) -> None:
        self._load = load
        self._questions: list[tuple[Run, str]] = []

    def before_joining(self, num_ranks: int | None) -> LoadedJob:
        """Raises InputError."""
        if (num_ranks or 0) > MOST_ASKING:
            with suppress(HpctrainError):  # the given settings may be incomplete without the recorded ones
                return self._load(lambda run, place: self._questions.append((run, place)))
            self._questions.clear()
        return self._load(backed_up_record)

    def after_joining(self, loaded: LoadedJob, ranks: RankGroup) -> LoadedJob:
        """The job, given that of `before_joining`. All ranks; raises InputError on all."""
        asks = ranks.rank == 0 and self._questions
        record = ranks.collect(lambda: backed_up_record(*self._questions[0]) if asks else None)[0]
        if record is None:
            return loaded
        restored = ranks.each(lambda: self._load(lambda *_: record))
        ranks.each(lambda: _check_joined(loaded, restored))
        return restored


def _check_joined(joined: LoadedJob, restored: LoadedJob) -> None:
    values = {name: attrgetter(name)(restored.job) for name in _FOR_JOINING}
    if late := [f"{name}={written(value)}" for name, value in values.items() if value != attrgetter(name)(joined.job)]:
        raise SettingsError(
            f"the run in the backup has {' '.join(late)}, which more than {MOST_ASKING} ranks need before they "
            "connect: give these settings again"
        )
