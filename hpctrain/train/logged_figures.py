"""`LoggedFigures`: figures that callbacks pass to `run.log`, as watched by keep_best, early stopping or a plateau."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from hpctrain.run.run import Run


class LoggedFigures:
    """A figure only counts at the step at which it was logged. The values are those of rank 0.

    Attributes:
        called_step: the last step whose evaluation the callbacks have got. Its checkpoint may be written afterwards,
            and a resumed run must then not call them again.
    """

    def __init__(self, run: Run, names: Sequence[str]) -> None:
        self._run = run
        self.names = names
        self.called_step = -1
        self._missed: set[str] = set()

    def current(self) -> dict[str, float]:
        """The watched figures of this step."""
        return {name: self._run.final[key] for name, key in self._keys().items()}

    def _keys(self) -> dict[str, str]:
        run = self._run
        return {
            name: key
            for name in self.names
            for key in (f"test_{name}", name)
            if run.step_end.result_steps.get(key) == run.num_steps
        }

    def note_missing(self) -> None:
        """Say once for each figure that an evaluation lacks it, since its name may be misspelt."""
        for name in sorted({*self.names} - {*self.current()} - self._missed):
            self._missed.add(name)
            self._run.note(
                f'the job watches "{name}", which was not logged at step {self._run.num_steps:,}: such evaluations do '
                f"not count. It has {', '.join(self._run.final)}"
            )

    def state(self) -> dict[str, Any]:
        """The entry for a checkpoint."""
        if not self.names:
            return {}
        final = self._run.final
        values = {key: final[key] for key in self._keys().values() if isfinite(final[key])}
        return {"logged": {"values": values, "called_step": self.called_step}}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the figures of the step at which the run is resumed."""
        if entry := state.get("logged"):
            self.called_step = entry["called_step"]
            self._run.final.update(entry["values"])
            self._run.step_end.result_steps.update(dict.fromkeys(entry["values"], self._run.num_steps))
