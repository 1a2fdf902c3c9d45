"""`checkpoint.keep_best`: which checkpoint of a run is the best."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from math import isfinite
from typing import Any

from hpctrain.base.notes import warning
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import Best, read_all_best, up_to, write_best
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import prune
from hpctrain.comm.communicator import Communicator
from hpctrain.job.metrics import watched_metric
from hpctrain.job.settings import Checkpoint
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run_dir.run_dir import RunDir


class BestCheckpoint:
    """All ranks call each method, with the same values; rank 0 touches the files.

    Values of another metric, or on other data, cannot be compared. Their best checkpoint stays, and counts again when
    the run returns to them.

    Attributes:
        is_held: whether changes wait for `release`.
    """

    def __init__(
        self,
        settings: Checkpoint,
        run_dir: RunDir,
        comm: Communicator,
        names: Collection[str] | None = None,
        terms: Collection[str] = (),
        test_data: str = "",
    ) -> None:
        """`names`, `terms`: see `watched_metric`. `test_data`: their fingerprint. Raises SettingsError."""
        self.metric = watched_metric(
            "checkpoint.keep_best", settings.keep_best, "checkpoint.best_mode", settings.best_mode, names, terms
        )
        self._settings, self._run_dir = settings, run_dir
        self._storage = Folder(run_dir.checkpoints, heads={})
        self._data = "" if self.metric.name.startswith("train_") else test_data
        self._ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        self._best: Best | None = None
        self._others: list[Best] = []
        self.is_held = self._has_changed = False

    def load(self, step: int, note: Callable[[str], None], *, has_other_data: bool = False) -> None:
        """The run is continued after this step. `has_other_data`: by its settings, for an entry that names none."""
        folder = self._run_dir.checkpoints
        self._others = self._ranks.once(lambda: up_to(read_all_best(folder), step))
        same_data = (self._data,) if has_other_data else (self._data, "")
        comparable = [
            best for best in self._others if (best.metric, best.mode) == self.metric and best.data in same_data
        ]
        if not comparable:
            for other in self._others[:1]:
                note(
                    f"the best checkpoint so far, of step {other.step:,}, was chosen by {other.metric} on the earlier "
                    "settings and data: it is kept beside any new best"
                )
            return
        best = comparable[0]
        self._has_changed = self._others.index(best) > 0
        self._others.remove(best)
        self._best = replace(best, data=self._data)
        if not self._ranks.once(lambda: manifest.is_complete(self._storage, manifest.name_of(best.step))):
            note(warning("best-not-kept", f"the best checkpoint, of step {best.step:,}, is missing in {folder}"))
            if not self._settings.backup:  # else that may have it, and would drop it for a worse one
                self._best, self._has_changed = None, True

    def _set(self, best: Best | None) -> None:
        self._best, self._has_changed = best, True
        if not self.is_held:
            self._ranks.each(self.release)

    def release(self) -> None:
        """Write what has changed, now and from now on. Any rank."""
        if self._has_changed and self._ranks.rank == 0:
            write_best(self._run_dir.checkpoints, *filter(None, [self._best, *self._others]))
        self.is_held = self._has_changed = False

    def go_on(self) -> None:
        """The run goes beyond its earlier end: forget an evaluation that an undisturbed run would not have made."""
        if self._best and self._best.is_extra:
            self._set(self._best.regular)

    def is_better(self, value: float) -> bool:
        """Than the best so far; of equal ones the first stays."""
        return isfinite(value) and (self._best is None or self.metric.gain(value, self._best.value) > 0)

    def mark(self, step: int, value: float, *, is_extra: bool = False) -> None:
        """The checkpoint of this step, which is written, is the best. `is_extra`: see `Best`."""
        regular = self._best.regular if is_extra and self._best else None
        previous = (regular.value, regular.step) if regular else None
        self._set(Best(*self.metric, value, step, is_extra, previous, self._data))
        if not self.is_held:
            self._ranks.once(lambda: prune(self._storage, self._settings.keep))

    def summary(self) -> dict[str, Any] | None:
        """The entry `best` of summary.json. Any rank."""
        if (best := self._best) is None:
            return None
        place = (self._run_dir.checkpoints / manifest.name_of(best.step)).relative_to(self._run_dir.path)
        return {"metric": best.metric, "value": best.value, "step": best.step, "checkpoint": str(place)}
