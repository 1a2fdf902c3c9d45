"""`SlotChanges`: which slots have changed during a training, and which of these a resumed script can get back."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from hpctrain.adopt.code_origin import is_of_library
from hpctrain.adopt.library_names import OF_ONE_PROCESS
from hpctrain.adopt.torch_fingerprint import MAPPINGS, Budget, Changes, Fingerprint, Mark, changes_between, differs
from hpctrain.adopt.torch_slot_values import mark_of, state_of, without_large_constants
from hpctrain.adopt.torch_slots import SlotSearch, StateSlot
from hpctrain.arrays.nest import arrays_in
from hpctrain.base.own_modules import is_of_script
from hpctrain.resilience.signal_flags import names_in_signal_handlers

MOST_ARRAYS = 10_000  # of one slot: each becomes an array of the checkpoint

_MOST_BYTES_OF_DATA = 2**26  # that are saved of one attribute of a data set


@dataclass
class SlotLook:
    """The slots at one moment.

    Attributes:
        savable: those that have changed, and can be loaded.
        unsaved: the paths of the others that have changed.
        replaced: the classes of those objects that have taken the place of one of another class, by their paths.
    """

    search: SlotSearch
    marks: dict[str, Mark]
    savable: list[StateSlot] = field(default_factory=list)
    unsaved: list[str] = field(default_factory=list)
    replaced: dict[str, str] = field(default_factory=dict)


class SlotChanges:
    """Create it before the script's hooks for the start of training.

    Attributes:
        changed: what has differed at any look, by the paths of the slots.
        first_ids: of their values after those hooks, by which a change in place is known.
        of_start: the marks of the slots that they have set.
    """

    def __init__(self, search: Callable[[], SlotSearch]) -> None:
        self._search = search
        self.changed: dict[str, Changes] = {}
        self.of_start: dict[str, Mark] = {}
        self.first_ids: dict[str, int] = {}
        self._marks = self._look().marks
        self._ready: dict[str, Mark] = {}
        self._ready_kinds: dict[str, str] = {}
        self._ready_holders: set[str] = set()
        self._ready_classes: dict[str, str] = {}

    def _look(self) -> SlotLook:
        search = self._search()
        return SlotLook(search, {path: mark_of(slot, search.budget) for path, slot in search.slots.items()})

    def mark_begun(self) -> None:
        """The hooks for the start of training have run.

        Their numbers are left to the resumed script, since they tend to follow its arguments, such as a total of steps.
        Their arrays are saved, since they tend to come from the first weights.
        """
        look = self._look()
        for path, mark in look.marks.items():
            if changes := changes_between(self._marks.get(path), mark, {}):
                self.of_start[path] = mark
                if not look.search.slots[path].holder.data and (of_arrays := _changed_arrays(mark, changes)):
                    self.changed[path] = of_arrays
        self._marks = look.marks
        self.first_ids = {path: id(slot.value) for path, slot in look.search.slots.items()}

    def look(self, saved_tensors: Any = ()) -> SlotLook:
        """Make the first call when a checkpoint would be loaded: what exists by then can be restored.

        `saved_tensors`: a nest with those that the checkpoint has anyway.
        """
        look = self._look()
        if not self._ready_holders:
            self._ready, self._ready_holders = look.marks, {*look.search.holders}
            self._ready_kinds = {path: slot.kind for path, slot in look.search.slots.items()}
            self._ready_classes = classes_in(look.search)
        for path, name in classes_in(look.search).items():
            if self._ready_classes.get(path, name) != name:
                look.replaced[path] = name
        for path, mark in look.marks.items():
            if changes := changes_between(self._marks.get(path), mark, self.changed.get(path, {})):
                self.changed[path] = changes
        storages = {*map(_storage_of, arrays_in(saved_tensors, torch.is_tensor))}
        flags = (name for module, name in names_in_signal_handlers() if not module.startswith("hpctrain."))
        left_alone = {*OF_ONE_PROCESS, *flags}
        incomplete: set[str] = set()
        for path, slot in look.search.slots.items():
            mark, holder = look.marks[path], slot.holder
            if holder.path not in self._ready_holders:  # a resumed script has no place for it
                continue
            if not self._needs_saving(slot, mark, storages) or (slot.key in left_alone and not _has_arrays(mark)):
                continue
            if not self._can_save(slot, mark) or self._is_too_large(slot, mark):
                look.unsaved.append(path)
                incomplete |= owners_of(slot, look.search)
            elif slot.kind == "value" and holder.is_namespace and not _has_arrays(mark):  # such as a PID
                look.unsaved.append(path)
            else:
                look.savable.append(slot)
        # A restored counter or flag would tell the script that the missing object exists.
        held_back = {slot.path for slot in look.savable if slot.kind == "value" and slot.holder.owner in incomplete}
        look.unsaved += held_back
        look.savable = [slot for slot in look.savable if slot.path not in held_back]
        # Loggers and progress bars count too, but have no arrays.
        with_arrays = {slot.holder.owner for slot in look.savable if _has_arrays(look.marks[slot.path])}
        look.savable = [
            slot
            for slot in look.savable
            if slot.kind != "value" or not slot.holder.is_foreign or slot.holder.owner in with_arrays
        ]
        return look

    def is_of_start(self, path: str, mark: Mark) -> bool:
        """Return whether the slot is still as a hook for the start of training has set it."""
        return not differs(self.of_start.get(path), mark)

    def saved_state(self, slot: StateSlot, mark: Mark) -> Any:
        """Return the nest that a checkpoint holds of a savable slot."""
        if not slot.content or self.is_of_start(slot.path, mark):  # a resume compares the shapes of all its arrays
            return state_of(slot)
        return without_large_constants(slot.value, slot.content, self.changed[slot.path])

    def _needs_saving(self, slot: StateSlot, mark: Mark, storages: set[int]) -> bool:
        if slot.kind == "object" and _is_made_when_needed(slot.value):
            return isinstance(self._ready.get(slot.path), str) and differs(self._ready[slot.path], mark)
        if slot.kind in ("object", "iterator"):
            return differs(self._ready.get(slot.path), mark)
        if not mark:  # nothing tells whether it has changed
            return slot.kind == "stateful" or bool(slot.value.requires_grad)
        if slot.path not in self.changed:
            return False
        if not _has_arrays(mark):
            return True
        is_made_again = _has_arrays(self._ready.get(slot.path)) or slot.kind != "value"
        if not (is_made_again or slot.holder.has_own_state):
            return True
        tensors = [*arrays_in(self.saved_state(slot, mark), torch.is_tensor)]
        return not tensors or not storages.issuperset(map(_storage_of, tensors))

    def _can_save(self, slot: StateSlot, mark: Mark) -> bool:
        if not isinstance(mark, Fingerprint):
            return False
        if slot.kind in ("weight", "stateful"):
            return self._ready_kinds.get(slot.path) == slot.kind
        return slot.path in self._ready or slot.holder.can_add

    def _is_too_large(self, slot: StateSlot, mark: Mark) -> bool:
        if not isinstance(mark, Fingerprint) or slot.kind in ("weight", "stateful"):
            return False
        if mark.digest is None and (state := self.saved_state(slot, mark)) is not slot.value:
            mark = Budget().fingerprint(state) or mark
        if slot.holder.data and mark.num_bytes > _MOST_BYTES_OF_DATA:
            return True
        may_be_cut = type(slot.value) is list and not issubclass(type(slot.holder.thing), Dataset)  # as a history may
        return mark.num_arrays > MOST_ARRAYS and not may_be_cut


def classes_in(search: SlotSearch) -> dict[str, str]:
    """Return the names of the classes of those objects whose state a checkpoint may hold, by their paths."""
    paths = [*search.holders, *(path for path, slot in search.slots.items() if slot.kind == "stateful")]
    return {path: type(search.objects[path]).__name__ for path in paths if path in search.objects}


def enclosing_paths(path: str) -> set[str]:
    """Return it, and the paths of all that contain its value."""
    return {path[: end.start()] for end in re.finditer(r"[.\[]|$", path)}


def owners_of(slot: StateSlot, search: SlotSearch) -> set[str]:
    """Return the objects that are incomplete without this slot. A data set is one object with its parts."""
    around = [search.holders[path] for path in enclosing_paths(slot.path) if path in search.holders]
    return {slot.holder.owner, *(holder.owner for holder in around if holder.data)}


def _has_arrays(mark: Mark | None) -> bool:
    return isinstance(mark, Fingerprint) and mark.num_arrays > 0


def _changed_arrays(mark: Mark, changes: Changes) -> Changes:
    """Return the changes without those entries of dicts that have no arrays."""
    if not (isinstance(mark, Fingerprint) and mark.kind in MAPPINGS):
        return changes if _has_arrays(mark) else {}
    of_entries: dict[Any, Changes] = dict.fromkeys(mark.parts, True) if changes is True else changes
    of_arrays = {key: _changed_arrays(part, of_entries.get(key, {})) for key, part in mark.parts.items()}
    return {key: of_entry for key, of_entry in of_arrays.items() if of_entry}


def _storage_of(tensor: Any) -> int:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return int(tensor.untyped_storage().data_ptr()) if is_plain else id(tensor)


def _is_made_when_needed(thing: Any) -> bool:
    """Return whether it is a library's function or a result of a pass, such as a distribution, and so no state."""
    if type(thing) is FunctionType:
        return not is_of_script(thing.__module__ or "")
    return is_of_library(type(thing)) and not isinstance(thing, torch.nn.Module | Dataset | DataLoader)
