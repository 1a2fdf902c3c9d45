"""`OutsideState`: what changes during a training, outside of the `state_dict()` of its model and optimizers.

Such as weights in the loss, a reference model, or the counter of a callback. Each slot (`torch_slots.py`) that has
changed is saved if it can be, and else named. That is a plain note, since a resumed script may make it again: the
`ResumeCheck` warns if it does not. An object of a new class gets a warning at once, since the resume may fail.
What has not changed is left to the resumed script, which may be edited. A list of trainer classes would miss the next
one. One budget bounds the search, because limits for each container multiply.

    create  ->  hooks of the start  ->  mark_begun  ->  [load]  ->  look_early  ->  steps  ->  collect
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import torch

from hpctrain.adopt import torch_slot_values as values
from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.code_origin import is_of_library
from hpctrain.adopt.torch_fingerprint import Budget, Changes, Fingerprint, Mark, differs
from hpctrain.adopt.torch_slot_changes import MOST_ARRAYS, SlotChanges, SlotLook, classes_in, enclosing_paths, owners_of
from hpctrain.adopt.torch_slots import SlotSearch, StateSlot
from hpctrain.arrays.nest import arrays_in
from hpctrain.base.formatting import listed
from hpctrain.base.notes import NOTE, WARNING, named_note
from hpctrain.errors import ModelError
from hpctrain.run.saving.state_tree import encode
from hpctrain.torch_support.torch_user_state import GENERATORS

State = dict[str, Any]

_MOST_NAMES = 12  # in a message
_MOST_RESTORED_NAMES, _MOST_NAMED_ENTRIES = 40, 4
_UNLIMITED_BYTES = 2**62


class OutsideState:
    """That of one call of a trainer, on this rank."""

    def __init__(
        self, run: AdoptedRun, model: torch.nn.Module, roots: Callable[[], Mapping[str, Any]], known: Mapping[str, Any]
    ) -> None:
        """The search begins at the `model` and the `roots`. The adapter saves the `known` objects itself.

        It also saves the `state_dict()` of the model, and of optimizers among the roots.
        """
        self._run = run
        self._model = model
        self._roots = roots
        self._known = known
        self._began = time.monotonic()
        self._num_looks = 0
        self._first_paths: dict[int, str] = {}
        self._skipped: set[str] = set()
        self._named: set[str] = set()  # as unsaved
        run.stepped_optimizers.clear()
        self._changes = SlotChanges(self._search)

    def _search(self) -> SlotSearch:
        roots = {"model": self._model, **self._roots()}
        known = dict(self._known)
        for name, optimizer in [*roots.items()]:
            if not isinstance(optimizer, torch.optim.Optimizer):
                continue
            while is_of_library(type(optimizer)) and hasattr(optimizer, "optimizer"):  # accelerate wraps it
                known[f"wrapper of {name}"] = optimizer
                optimizer = roots[name] = optimizer.optimizer
            if hasattr(optimizer, "consolidate_state_dict"):  # ZeroRedundancyOptimizer
                known[f"{name}.optim"] = optimizer.optim
            roots[f"{name}.params"] = [weight for group in optimizer.param_groups for weight in group["params"]]
        search = SlotSearch(roots, self._model, known, self._first_paths, self._skipped)
        if not self._num_looks:
            self._first_paths = {id(thing): path for path, thing in search.objects.items()} | self._first_paths
        return search

    def mark_begun(self) -> None:
        """The script's hooks for the start of training have run."""
        self._changes.mark_begun()

    def look_early(self) -> None:
        """Say what cannot be saved as soon as it shows. Only the calls before and after the first step look."""
        self._num_looks += 1
        if self._num_looks <= 2:
            self._look()

    def _look(self, saved_tensors: Any = ()) -> SlotLook:
        look = self._changes.look(saved_tensors)
        unseen = sorted({type(one).__name__ for one in self._run.stepped_optimizers if not look.search.has_met(one)})
        if unseen:
            self._run.doubt(f"a further optimizer ({_some(unseen)}) is not saved: make it an attribute of a callback")
        return look

    # Saving

    def collect(self, saved_tensors: Any) -> tuple[State, State]:
        """Return the state that is the same on all ranks, and the rest, for a save that follows at once. All ranks.

        `saved_tensors`: a nest with those that the adapter saves.
        """
        began = time.monotonic()
        look = self._look(saved_tensors)
        entries = {}
        for slot in look.savable:
            entry = self._entry_of(slot, look.marks[slot.path])
            with suppress(ModelError):  # the fingerprint of a long container has seen only a sample
                encode(entry, slot.path)
                entries[slot.path] = entry
        unsaved = {slot.path for slot in look.savable} - entries.keys()
        self._note_unsaved([*look.unsaved, *unsaved], look.replaced)
        for path, place in values.shared_containers(look.savable).items():
            if path in entries and place[0] in entries:
                entries[path]["inside"] = place
        self._run.saver.add_cost(time.monotonic() - began)
        digests = {path: self._digest_of(entry, look.marks[path]) for path, entry in entries.items()}
        of_ranks = self._run.world.comm.gather_objects(digests)
        common: State = {"entries": {}, "ranks": len(of_ranks)}
        own: State = {"entries": {}, "fixed": self._constants(look.search, look.marks), "replaced": look.replaced}
        for path, entry in entries.items():
            is_common = all(of_rank.get(path) == digests[path] for of_rank in of_ranks)
            (common if is_common else own)["entries"][path] = entry
        return common, own

    def _note_unsaved(self, paths: list[str], replaced: Mapping[str, str]) -> None:
        names = {path.partition("[")[0] for path in paths if enclosing_paths(path).isdisjoint(replaced)}
        names = {name for name in names if enclosing_paths(name) & names == {name}}
        names |= {f"{path} (now a {name})" for path, name in replaced.items()}
        if new := sorted(names - self._named):
            self._named |= names
            text = f"a resume cannot restore {_some(new)}: if training needs that, let a hook make it from the epoch"
            self._run.note(named_note("state-not-saved", text, WARNING if replaced else NOTE))

    def _digest_of(self, entry: State, mark: Any) -> str:
        """Ranks may differ in what a sample has missed, so all of a saved value is compared."""
        if mark.digest is None and self._run.world.size > 1:
            mark = Budget(num_bytes=_UNLIMITED_BYTES).fingerprint(entry["state"])
            if mark is None or mark.digest is None:
                return f"of rank {self._run.world.rank}"
        return f"{mark.digest} {entry.get('changes')}"

    def _entry_of(self, slot: StateSlot, mark: Mark) -> State:
        state = self._changes.saved_state(slot, mark)
        entry = {"holder": slot.holder.path, "owner": slot.holder.owner, "key": slot.key, "kind": slot.kind}
        if clock := values.clock_of(slot.holder, slot.key, state, self._began):
            return {**entry, "kind": "clock", "state": clock}
        if slot.content and slot.content.num_arrays > MOST_ARRAYS and state is slot.value:
            state = state[len(state) - len(state) * MOST_ARRAYS // slot.content.num_arrays :]
        return {
            **entry,
            "state": values.packed(state) if slot.kind == "value" else state,
            "in_place": id(slot.value) == self._changes.first_ids.get(slot.path),
            "is_of_start": self._changes.is_of_start(slot.path, mark),
            "changes": self._changes.changed[slot.path] if slot.kind == "value" else True,
        }

    def _constants(self, search: SlotSearch, marks: Mapping[str, Mark]) -> dict[str, list[int | None]]:
        """Return digests of what the resumed script must make again: fixed arrays, and numbers of the start."""
        digests = {}
        for path, mark in marks.items():
            slot = search.slots[path]
            is_clock = values.clock_of(slot.holder, slot.key, slot.value, self._began)
            is_number = type(slot.value) is float and not is_clock
            if not isinstance(mark, Fingerprint) or path in self._changes.changed or slot.holder.data:
                continue
            if slot.kind == "stateful":  # such as a generator that has not drawn
                continue
            if mark.num_arrays or (is_number and path in self._changes.of_start):
                digests[path] = [mark.outline, mark.digest]
        return digests

    # Loading

    def load(self, saved: tuple[State, State], device: Any, *, same_batches: bool, streams: bool = True) -> None:
        """Load what `collect` has returned; older checkpoints have two empty dicts.

        Args:
            saved: the common state, and that of this rank, or else of rank 0.
            device: for tensors that were on a GPU.
            same_batches: whether the samples are divided among ranks and steps as before.
            streams: whether to load those too. They must be as at the start while their pass is read again.
        """
        common, own = saved
        search = self._search()
        entries = {**common.get("entries", {}), **own.get("entries", {})}
        lost = {path for path, entry in entries.items() if not _has_place(search, path, entry)}
        of_one_rank = entries if common.get("ranks") == 1 else own.get("entries", {})
        if not same_batches:
            lost.update(path for path, entry in of_one_rank.items() if _are_batches(search.slots.get(path), entry))
        if common.get("ranks") != self._run.world.size:  # with the generator of rank 0, all would draw the same
            for path in {*of_one_rank} - lost:
                if path in search.slots and isinstance(search.slots[path].value, GENERATORS):
                    del entries[path]
        incomplete = {entries[path]["owner"] for path in lost}

        # The state of an object fits no other class. Numbers in any part of its owner would tell of the replacement,
        # and so would those of the model, which expects the batches of a new data set.
        classes = classes_in(search)
        others = {path for path, name in own.get("replaced", {}).items() if classes.get(path) != name}
        lost |= others | {path for path in entries if others & enclosing_paths(path)}
        owners = {"model" for path in others & search.holders.keys() if search.holders[path].data}
        for path, slot in search.slots.items():
            if path in others or (slot.kind == "alias" and slot.value in others):
                owners |= owners_of(slot, search)
        incomplete |= {entry["owner"] for entry in entries.values() if owners & enclosing_paths(entry["owner"])}
        lost |= {path for path, entry in entries.items() if entry["kind"] == "value" and entry["owner"] in incomplete}
        edited = []
        for path, entry in entries.items():
            if path in lost:
                continue
            if streams or search.holders[entry["holder"]].data != "stream":
                try:
                    if self._load_entry(search, path, entry, device):
                        edited.append(path)
                except (ValueError, KeyError, TypeError, RuntimeError):  # the script has been edited
                    lost.add(path)
        if shared := {path: entry["inside"] for path, entry in entries.items() if "inside" in entry}:
            values.share_again(self._search().slots, shared)
        for path, entry in entries.items():
            self._changes.changed[path] = True if path in lost else entry.get("changes", True)
        if streams:
            self._note_restored(search, {path: entries[path] for path in entries if path not in lost}, edited)
        if lost:
            cause = "the script or its ranks have changed"
            if others:
                cause = f"training had given {_some(sorted(others))} another class"
            self._run.doubt(f"{_some(sorted(lost))} could not be restored, since {cause}")
        if same_batches:
            self._check_constants(search, own.get("fixed", {}))

    def _load_entry(self, search: SlotSearch, path: str, entry: State, device: Any) -> bool:
        """Return whether the script has other values in those parts that training has not changed."""
        holder, key, state = search.holders[entry["holder"]], entry["key"], entry["state"]
        slot = search.slots.get(path)
        present = slot.value if slot else None
        if entry["kind"] == "clock":
            values.load_clock(holder, key, present, state, self._began)
        elif entry["kind"] == "alias":
            values.put(holder, key, search.objects[state])
        elif entry["kind"] != "value":
            values.load_object(search.slots[path], state)
        elif not (entry["is_of_start"] and _has_other_shapes(present, state)):  # such as the table of a longer schedule
            return values.load_value(holder, present, entry, device)
        return False

    def _note_restored(self, search: SlotSearch, restored: Mapping[str, State], edited: list[str]) -> None:
        sentences = []
        if restored:
            names = [*dict.fromkeys(name for path, entry in restored.items() for name in _names_of(path, entry))]
            sentences.append(f"restored what training had changed: {_some(names, _MOST_RESTORED_NAMES)}")
        if edited:
            sentences.append(f"the other entries of {_some(edited)} have the new values of the script")
        sampled = [path for path, slot in search.slots.items() if slot.content and slot.content.digest is None]
        whole = {path for path, entry in restored.items() if entry.get("changes", True) is True}
        if large := {path.partition("[")[0] for path in {*sampled, *self._skipped} - whole}:
            sentences.append(f"too large to be searched for all changes: {_some(sorted(large))}")
        if sentences:
            self._run.note("; ".join(sentences))

    def _check_constants(self, search: SlotSearch, digests: Mapping[str, list[int | None]]) -> None:
        others = []
        for path, (outline, digest) in digests.items():
            mark = values.mark_of(search.slots[path], search.budget) if path in search.slots else None
            if isinstance(mark, Fingerprint):  # without the versions and parts of this process
                mark = Fingerprint(mark.outline, mark.digest)
            if mark is not None and differs(Fingerprint(outline or 0, digest), mark):
                others.append(path)
        if others:
            self._run.doubt(f"the script has given {_some(others)} other values than at its first start")


def by_class_names(callbacks: Iterable[Any]) -> dict[str, Any]:
    """Return roots for the callbacks that are not the library's own. Their order may differ between starts."""
    roots: dict[str, Any] = {}
    counts: Counter[str] = Counter()
    for callback in callbacks:
        if not is_of_library(type(callback)):
            name = type(callback).__name__
            counts[name] += 1
            roots[name if counts[name] == 1 else f"{name}#{counts[name]}"] = callback
    return roots


def _has_place(search: SlotSearch, path: str, entry: State) -> bool:
    if entry["kind"] in ("weight", "stateful"):
        return path in search.slots and search.slots[path].kind == entry["kind"]
    return entry["holder"] in search.holders and (entry["kind"] != "alias" or entry["state"] in search.objects)


def _are_batches(slot: StateSlot | None, entry: State) -> bool:
    """Return whether it is a list of batches where the script begins with None, such as a rank's generated answers."""
    state = entry["state"]
    is_list = entry["kind"] == "value" and isinstance(state, list) and all(isinstance(item, dict) for item in state)
    return is_list and bool(_shapes(state)) and (slot is None or slot.value is None)


def _has_other_shapes(present: Any, saved: Any) -> bool:
    return bool(_shapes(present)) and _shapes(present) != _shapes(saved)


def _shapes(state: Any) -> list[tuple[int, ...]]:
    return [tuple(array.shape) for array in arrays_in(state, lambda value: hasattr(value, "shape"))]


def _names_of(path: str, entry: State) -> list[str]:
    """Return the changed entries of a value if they are few. The weights of a model get the name of that model."""
    if entry["kind"] == "weight":
        return [".".join(path.split(".")[:2])]
    return _changed_entries(path, entry.get("changes", True))


def _changed_entries(path: str, changes: Changes) -> list[str]:
    if changes is True:
        return [path]
    names = [name for key, inner in changes.items() for name in _changed_entries(f"{path}[{key!r}]", inner)]
    return names if len(names) <= _MOST_NAMED_ENTRIES else [f"{len(names):,} entries of {path}"]


def _some(names: list[str], most: int = _MOST_NAMES) -> str:
    if len(names) <= most:
        return listed(names)
    return f"{', '.join(names[: most - 1])} and {len(names) - most + 1} more"
