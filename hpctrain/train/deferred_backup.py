"""In a large job only rank 0 asks the store of backups for the settings of a lost run, after the ranks have joined."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter

from hpctrain.errors import HpctrainError, SettingsError
from hpctrain.job.describe import with_trait, written
from hpctrain.job.sections.facts import Trait
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run.start.loaded_job import LoadedJob

MOST_ASKING = 64
"""Up to this number of ranks, each asks before it joins the others."""


class DeferredBackup:
    """Loads a job before the ranks join, and again afterwards if a backup has settings for it."""

    def __init__(self, load: Callable[[bool], LoadedJob]) -> None:
        """`load` is told whether it may ask the store."""
        self._load = load
        self._is_deferred = False

    def before_joining(self, num_ranks: int | None) -> LoadedJob:
        """Raises InputError."""
        if (num_ranks or 0) > MOST_ASKING:
            with suppress(HpctrainError):  # the given settings may be incomplete without the recorded ones
                loaded = self._load(False)
                self._is_deferred = True
                return loaded
        return self._load(True)

    def after_joining(self, loaded: LoadedJob, ranks: RankGroup) -> LoadedJob:
        """The job, given that of `before_joining`. All ranks; raises InputError on all."""
        restored = ranks.once(lambda: self._load(True) if self._is_deferred else None)
        if not (restored and restored.start.run and restored.start.run.has_backup):
            return loaded
        ranks.each(lambda: _check_joined(loaded, restored))
        return restored


def _check_joined(joined: LoadedJob, restored: LoadedJob) -> None:
    values = {name: attrgetter(name)(restored.job) for name in with_trait(Trait.JOINING)}
    if late := [f"{name}={written(value)}" for name, value in values.items() if value != attrgetter(name)(joined.job)]:
        raise SettingsError(
            f"the run in the backup has {' '.join(late)}, which more than {MOST_ASKING} ranks need before they "
            "connect: give these settings again"
        )
