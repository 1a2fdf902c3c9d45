"""`checkpoint.keep_best`: which checkpoint of a run is the best."""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import isfinite
from typing import Any

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import Best, read_best, write_best
from hpctrain.checkpoint.publish import prune
from hpctrain.comm.communicator import Communicator
from hpctrain.job.metrics import watched_metric
from hpctrain.job.settings import Checkpoint
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run_dir.run_dir import RunDir


class BestCheckpoint:
    """All ranks call each method, with the same values; rank 0 touches the files."""

    def __init__(
        self,
        settings: Checkpoint,
        run_dir: RunDir,
        comm: Communicator,
        names: Collection[str] | None = None,
        terms: Collection[str] = (),
    ) -> None:
        """`names`, `terms`: see `watched_metric`. Raises SettingsError."""
        self.metric = watched_metric(
            "checkpoint.keep_best", settings.keep_best, "checkpoint.best_mode", settings.best_mode, names, terms
        )
        self._keep, self._run_dir = settings.keep, run_dir
        self._ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        self._best: Best | None = None

    def _on_rank_0(self, action: Callable[[], Any]) -> Any:
        return self._ranks.collect(lambda: None if self._ranks.rank else action())[0]

    def load(self, step: int) -> None:
        """The run is continued after this step: later evaluations, and those of other metrics, do not count."""

        def found() -> Best | None:
            best = read_best(self._run_dir.checkpoints)
            is_there = best and best.step <= step and manifest.name_of(best.step) in self._run_dir.storage.names()
            return best if best and is_there and (best.metric, best.mode) == self.metric else None

        self._set(self._on_rank_0(found))

    def _set(self, best: Best | None) -> None:
        self._best = best
        self._on_rank_0(lambda: write_best(self._run_dir.checkpoints, best))

    def go_on(self) -> None:
        """The run goes beyond its earlier end: forget an evaluation that an undisturbed run would not have made."""
        if self._best and self._best.is_extra:
            self._set(self._regular)

    @property
    def _regular(self) -> Best | None:
        best = self._best
        if best is None or not best.is_extra:
            return best
        return Best(*self.metric, *best.previous) if best.previous else None

    def is_better(self, value: float) -> bool:
        """Than the best so far; of equal ones the first stays."""
        return isfinite(value) and (self._best is None or self.metric.gain(value, self._best.value) > 0)

    def mark(self, step: int, value: float, *, is_extra: bool = False) -> None:
        """The checkpoint of this step, which is written, is the best. `is_extra`: see `Best`."""
        regular = self._regular if is_extra else None
        self._set(Best(*self.metric, value, step, is_extra, (regular.value, regular.step) if regular else None))
        self._on_rank_0(lambda: prune(self._run_dir.storage, self._keep))

    def summary(self) -> dict[str, Any] | None:
        """The entry `best` of summary.json. Any rank."""
        if (best := self._best) is None:
            return None
        place = (self._run_dir.checkpoints / manifest.name_of(best.step)).relative_to(self._run_dir.path)
        return {"metric": best.metric, "value": best.value, "step": best.step, "checkpoint": str(place)}
