"""`FitRecords`: what the run's checkpoints hold of each call of Lightning's `fit`, finished ones too.

Only the facts of a record stay in memory. Its other parts are read from the newest checkpoint when its fit is resumed,
or when a later checkpoint has to hold them too.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache, partial
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.call_numbers import CallNumbers, Label
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import SettingsError
from hpctrain.run.saving.model_state import ArraysBelow
from hpctrain.run.saving.state_tree import decode
from hpctrain.run.saving.tracked_format import owner_prefix

FORMAT = 3  # 1 has no sharded fits; 2 does not say which entries of a container training has changed

# Each is tracked apart, because one that differs between ranks is stored once for each.
_PARTS = ("facts", "weights", "optimizers", "buffers", "gradients", "checkpoint", "position", "outside")
_SEEN_BY_HOOKS = ("weights", "buffers", "checkpoint")
_MOST_BYTES_WITH_OPTIMIZERS = 100e6  # of the weights of all finished fits

_Part = tuple[int, str]  # the number of a fit, and one of `_PARTS`


def folder_name(number: int) -> str:
    """Return that of the library folder which belongs to the record of a sharded fit."""
    return f"lightning-{number}"


class _RecordPart:
    may_be_infinite = True  # such as a best score; `LightningFit` checks the weights

    def __init__(self, name: str, records: FitRecords) -> None:
        self._name = name
        self._records = records

    def state_dict(self) -> dict[str, Any]:
        self._records.read_missing(self._records.by_number, [self._name])
        fits = {number: record[self._name] for number, record in self._records.by_number.items()}
        return {"format": FORMAT, "fits": fits}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["format"] not in range(1, FORMAT + 1):
            raise SettingsError(
                f"it has format {state['format']}, and this hpctrain reads {FORMAT}: install a newer one"
            )
        for number, part in state["fits"].items():
            self._records.by_number.setdefault(number, {})[self._name] = part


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
        self._numbers = CallNumbers(run, self.note)
        parts = {f"lightning_{name}": _RecordPart(name, self) for name in _PARTS}
        run.track(lightning_facts=parts.pop("lightning_facts"))
        run.tracked.add_unloaded(parts)

    def next_number(self, label: Label) -> int:
        """Return the number of the fit that begins. Raises SettingsError."""
        facts = {number: record["facts"] for number, record in self.by_number.items()}
        number = self._numbers.begin(label, facts, [number for number in facts if facts[number]["is_finished"]])
        if number not in self.by_number:
            self._drop_large_optimizers()
        return number

    def read(self, number: int, *, again: bool = False) -> dict[str, Any] | None:
        """Return the whole record of a fit, if there is one. `again`: the parts that hooks see get new tensors."""
        if number not in self.by_number:
            return None
        if again:
            for name in _SEEN_BY_HOOKS:
                del self.by_number[number][name]
        elif self._run.saver.saved_step < 0:
            for arrays in filter(None, self._stored(self._missing([number], _SEEN_BY_HOOKS)).values()):
                arrays.expect_second_read(f"fits/{number}/")
        self._run.session.world.ranks.each(partial(self.read_missing, [number], _PARTS))
        return self.by_number[number]

    def release(self, number: int) -> None:
        """Let go of the tensors of a fit that is in the newest checkpoint: the script may change or free them."""
        record = self.by_number[number]
        for name in record.keys() - {"facts"}:
            del record[name]

    def forget(self, number: int) -> None:
        """Leave a fit out of later checkpoints, until it is recorded again."""
        self.by_number.pop(number).clear()
        self._run.library_folders.forget(folder_name(number))

    def read_earlier(self, current: int) -> None:
        """Before a save: read what it must hold of other fits. Raises MemoryShortage or CheckpointError."""
        numbers = [number for number in self.by_number if number != current]
        if missing := self._missing(numbers, _PARTS):
            ranks = self._run.session.world.ranks
            self._run.make_room(ranks.each(partial(self._stored_bytes, missing)), "the state of earlier fits")
            ranks.each(partial(self.read_missing, numbers, _PARTS))

    def read_missing(self, numbers: Collection[int], names: Collection[str]) -> None:
        """Put these parts of these fits into memory. Raises CheckpointError. Any rank."""
        for (number, name), arrays in self._stored(self._missing(numbers, names)).items():
            part = decode(arrays.read, below=("fits", number), on_host=True) if arrays else None
            self.by_number[number][name] = part

    def _missing(self, numbers: Collection[int], names: Collection[str]) -> list[_Part]:
        return [(number, name) for number in numbers for name in names if name not in self.by_number[number]]

    def _stored(self, parts: Collection[_Part]) -> dict[_Part, ArraysBelow | None]:
        """Return the arrays in the newest checkpoint that each part is among; None if an earlier format lacks it."""
        if not parts:
            return {}
        run = self._run
        checkpoint = run.checkpoint
        if checkpoint is None or run.saver.saved_step >= 0:
            checkpoint = Checkpoint(run.saver.storage, manifest.name_of(run.saver.saved_step))
        tracked = checkpoint.state["tracked"]
        rank = run.world.rank if tracked["world_size"] == run.world.size else 0
        arrays = {}
        for name in {name for _, name in parts}:
            if entry := tracked["objects"].get(f"lightning_{name}"):
                arrays[name] = ArraysBelow(
                    checkpoint, f"{owner_prefix(rank, is_own=entry['is_own'])}/lightning_{name}/"
                )
        return {(number, name): arrays.get(name) for number, name in parts}

    def _stored_bytes(self, parts: Collection[_Part]) -> int:
        size = 0
        for (number, _), stored in self._stored(parts).items():
            if stored:
                size += sum(
                    array.num_bytes for key, array in stored.arrays.items() if key.startswith(f"fits/{number}/")
                )
        return size

    def _drop_large_optimizers(self) -> None:
        facts = {number: record["facts"] for number, record in self.by_number.items()}
        numbers = [number for number in facts if facts[number]["is_finished"] and not facts[number].get("sharding")]
        size = self._run.session.world.ranks.once(lambda: self._stored_bytes([(n, "weights") for n in numbers]))
        if size > _MOST_BYTES_WITH_OPTIMIZERS:
            for number in numbers:
                self.by_number[number]["optimizers"] = []
