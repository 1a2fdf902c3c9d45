"""`FitRecords`: what the run's checkpoints hold of each call of Lightning's `fit`, finished ones too."""

from __future__ import annotations

from functools import cache
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.call_numbers import call_number
from hpctrain.errors import SettingsError

FORMAT = 1

# Each is tracked apart, because one that differs between ranks is stored once for each.
_PARTS = ("facts", "weights", "optimizers", "buffers", "gradients", "checkpoint", "position")
_MOST_BYTES_WITH_OPTIMIZERS = 100e6  # of the weights of all finished fits


class _RecordPart:
    may_be_infinite = True  # such as a best score; `LightningFit` checks the weights

    def __init__(self, name: str, records: dict[int, dict[str, Any]]) -> None:
        self._name = name
        self._records = records

    def state_dict(self) -> dict[str, Any]:
        fits = {number: record.get(self._name) for number, record in self._records.items()}
        return {"format": FORMAT, "fits": fits}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["format"] != FORMAT:
            raise SettingsError(
                f"it has format {state['format']}, and this hpctrain reads {FORMAT}: install a newer one"
            )
        for number, part in state["fits"].items():
            self._records.setdefault(number, {})[self._name] = part


class FitRecords:
    """All ranks create it, and call its methods.

    Attributes:
        by_number: the record of each fit, from 1 on.
        note: shows each message once.
    """

    def __init__(self, run: AdoptedRun) -> None:
        self.by_number: dict[int, dict[str, Any]] = {}
        self.note = cache(run.note)
        self._run = run
        self._number = 0
        run.track(**{f"lightning_{name}": _RecordPart(name, self.by_number) for name in _PARTS})

    def next_number(self, label: str) -> int:
        """Return the number of the fit that begins. Its label tells if the script has left out finished ones."""
        labels = {number: record["facts"]["label"] for number, record in self.by_number.items()}
        are_finished = all(record["facts"]["is_finished"] for record in self.by_number.values())
        self._number = call_number(self._run, label, self._number, labels, are_finished=are_finished)
        if self._number not in self.by_number:
            self._drop_large_optimizers()
        return self._number

    def _drop_large_optimizers(self) -> None:
        records = self.by_number.values()
        size = sum(getattr(tensor, "nbytes", 0) for record in records for tensor in record["weights"].values())
        if size > _MOST_BYTES_WITH_OPTIMIZERS:
            for record in records:
                record["optimizers"] = []
