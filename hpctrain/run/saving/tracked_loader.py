"""`TrackedLoader`: gives the tracked objects of a resumed run the states that they have in its checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Protocol

import numpy as np

from hpctrain.arrays.global_generators import Stateful
from hpctrain.base.formatting import listed
from hpctrain.base.notes import NOTE, WARNING, named_note, warning
from hpctrain.checkpoint.node_memory import UnreadableSnapshotError
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.run.saving.model_state import ArraysBelow, ModelState
from hpctrain.run.saving.nested_objects import NestedObjects, reuse_nested
from hpctrain.run.saving.state_tree import TREE, Arrays, decode, encode
from hpctrain.run.saving.stateful import on_present_devices
from hpctrain.run.saving.tracked_format import FINISHED_LOOPS, FORMAT, GENERATOR, LOOP, METRICS, digest_of, owner_prefix
from hpctrain.run.saving.tracked_model import TrackedModel


@dataclass(frozen=True)
class SavedGenerators:
    """The global generators in a checkpoint.

    Attributes:
        facts: see `TrackedGenerators.collect`; earlier releases wrote none.
        entries: by the names of the generators.
        has_same_size: whether it was written by as many ranks as the run has now.
        read: returns the state of a generator on a rank.
    """

    facts: Mapping[str, Any] | None
    entries: Mapping[str, Any]
    has_same_size: bool
    read: Callable[[str, int], Any]

    def __contains__(self, name: str) -> bool:
        return name in self.entries

    def differs(self, name: str) -> bool:
        """Whether ranks had different states of this generator."""
        return name in self and bool(self.entries[name]["is_own"])


class TrackedMetrics(Protocol):
    """The states of torchmetrics, which `state_dict()` leaves out."""

    def state_of(self, thing: Any) -> dict[str, Any]:
        """Return this rank's states of the metrics in an object; nothing if it has none."""

    def load(self, thing: Any, read: Callable[[int], Mapping[str, Any]], size_before: int) -> None:
        """`read` returns what `state_of` gave on a rank of the earlier start."""


class TrackedLoader:
    """Exists from the start of a resumed run until training goes on. All ranks call each method.

    Attributes:
        generators, model_names: those of the checkpoint.
    """

    def __init__(
        self,
        world: Group,
        checkpoint: Checkpoint,
        objects: Mapping[str, Any],
        models: Mapping[str, TrackedModel],
        stateful: Callable[[str], Stateful],
        note: Callable[[str], None],
    ) -> None:
        """Raises SettingsError if the checkpoint has a newer format.

        Args:
            world: the ranks.
            checkpoint: the one that the run resumes.
            objects, models: those of `TrackedState`, which go on growing.
            stateful: gives access to the state of the object with this name.
            note: shows a message.
        """
        self._world, self._checkpoint = world, checkpoint
        self._objects, self._models, self._stateful = objects, models, stateful
        self._note = cache(note)  # an object may be loaded several times, but each message is shown once
        self._ranks = world.rank_group
        before = checkpoint.state.get("tracked", {})
        if before.get("format", FORMAT) != FORMAT:
            raise SettingsError(
                f"the tracked objects of the checkpoint have format {before['format']!r}, but this version of hpctrain "
                f"reads format {FORMAT}: install a newer one"
            )
        self._saved: Mapping[str, Any] = before.get("objects", {})
        self.model_names = {name for name, entry in self._saved.items() if "is_model" in entry}
        self._size_before: int = before.get("world_size", world.size)
        self.generators = self._generators_in(before.get("draws"))
        self._as_loaded: dict[str, tuple[bytes, NestedObjects]] = {}  # with the digest of the state
        self._loaded: set[str] = set()
        self._load_errors: dict[str, ModelError] = {}  # of objects that the script may still replace

    def load(self, name: str, metrics: TrackedMetrics | None, *, may_differ: bool, is_unchanged: bool) -> None:
        """Load an object and the metrics in it. Raises ModelError; with `may_differ`, `check_loaded` does.

        `is_unchanged`: since its last load, except for the options of optimizers. Its arrays are then not read again.
        """
        self._load_state(name, may_differ=may_differ, is_unchanged=is_unchanged and name in self._loaded)
        if metrics and METRICS + name in self._saved and name not in self._load_errors:
            read = partial(self._read, METRICS + name)
            self._ranks.each(partial(metrics.load, self._objects[name], read, self._size_before))

    def finished_loops(self) -> dict[str, Any] | None:
        """Return `TrackedState.finished_loops`."""
        if FINISHED_LOOPS not in self._saved:
            return None
        return self._ranks.each(lambda: {} if self._world.rank else dict(self._read(FINISHED_LOOPS, 0)))

    def set_state(self, name: str, state: Any) -> None:
        """Give an object that is no distributed model an earlier state. Raises ModelError. Any rank."""
        target = self._stateful(name)
        try:
            present = target.get()
            state = on_present_devices(state, present)
            if present is self._objects[name]:
                reuse_nested(present, state, {*self._unreplaced(name)})
            target.set(state)
        except Exception as error:
            raise ModelError(
                f"{name} cannot get the state that it had after an earlier loop: {error!s:.600}. Create it as before, "
                "or start again in another directory"
            ) from None

    def _unreplaced(self, name: str) -> Iterable[str]:
        if name in self._as_loaded:
            return self._as_loaded[name][1].unreplaced()
        return [*self._saved.get(name, {}).get("unreplaced", ())]

    def forget(self, name: str) -> None:
        """Another object has got this name."""
        self._as_loaded.pop(name, None)
        self._loaded.discard(name)

    def check_loaded(self) -> None:
        """Raise ModelError if an object has not got its saved state."""
        for error in self._load_errors.values():
            raise error

    def check_all_tracked(self) -> None:
        """Raise ModelError if the checkpoint has the state of an object that is not tracked."""
        if missing := [name for name in self._saved if name not in self._objects and "." not in name]:
            raise ModelError(
                f"the checkpoint {self._checkpoint.path} has the state of {listed(missing)}: pass all of it to "
                "run.track() before the first step, or start again in another directory"
            )

    def note_missing(self, names: Iterable[str]) -> None:
        """Tell the user of those among these objects that the checkpoint lacks."""
        for name in names:
            if name not in self._saved:
                text = f"{name} is not in the checkpoint, so it keeps its present state"
                self._note(warning("resume-lacks-state", text))

    def _load_state(self, name: str, *, may_differ: bool, is_unchanged: bool) -> None:
        if name in self._as_loaded:
            if is_unchanged and not hasattr(self._objects[name], "param_groups"):
                return
            digest, _ = self._as_loaded[name]
            if all(self._ranks.collect(lambda: self._digest_of(name) == digest)):
                return
        self._load_errors.pop(name, None)
        self._loaded.discard(name)
        try:
            self._ranks.each(partial(self._restore, name, is_unchanged=is_unchanged))
        except ModelError as error:
            if not may_differ:
                raise
            self._load_errors[name] = error
            return
        self._loaded.add(name)
        if name not in self._models and name != LOOP:
            self._as_loaded[name] = self._digest_of(name), NestedObjects(self._objects[name])

    def _digest_of(self, name: str) -> bytes:
        return digest_of(encode(self._stateful(name).get(), name))

    def _restore(self, name: str, *, is_unchanged: bool) -> None:
        entry, model = self._saved.get(name), self._models.get(name)
        if entry is None:
            if not model or self.model_names <= self._objects.keys():  # else its optimizer may still bring the state
                self.note_missing([name])
            return
        if ("is_model" in entry) != bool(model):
            was, now = ("", " not") if model is None else (" not", "")
            raise ModelError(
                f"{name} was{was} distributed when the checkpoint was written, but is{now} now: call run.track() after "
                "distribute(), with the same objects in the same order"
            )
        if entry["is_own"] and self._size_before != self._world.size:
            text = f"{name} differed between the {self._size_before} ranks: all continue with that of rank 0"
            self._note(warning("resume-state-of-rank-0", text))
        try:
            if model and "layout" in entry and not is_unchanged:
                for message in ModelState(model.synchronizer, entry["prefix"]).load(self._checkpoint, entry["layout"]):
                    self._note(message)
                if skipped := model.load_code():
                    text = (
                        f"a resume writes the weights into {name} without calling {listed(sorted(skipped))}: if that "
                        "rebuilds something from them, do so after run.track(), or in on_start() of a task's callback"
                    )
                    self._note(named_note("resume-skips-hook", text, WARNING if any(skipped.values()) else NOTE))
            loaded = model.options() if model and "layout" in entry else self._stateful(name)
            present = None if model else loaded.get()
            known = encode(loaded.get() if model else present, name) if is_unchanged and "layout" not in entry else {}
            saved = self._read(name, self._world.rank if self._size_before == self._world.size else 0, known)
            saved = on_present_devices(saved, present)
            if present is self._objects[name]:
                self._keep_references(name, saved)
            loaded.set(saved)
        except UnreadableSnapshotError:
            raise
        except Exception as error:
            cause = f"{error}" if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
            raise ModelError(
                f"{name} cannot be loaded from {self._checkpoint.path}: {cause[:600]}. Create it as before, or start "
                "again in another directory"
            ) from None

    def _keep_references(self, name: str, saved: Any) -> None:
        thing = self._objects[name]
        reuse_nested(thing, saved, {*self._unreplaced(name)})
        if name in self._as_loaded and isinstance(
            thing, Mapping
        ):  # an edited script may have added entries after `track`
            saved.update({key: value for key, value in thing.items() if key not in saved})

    def _read(self, name: str, rank: int, known: Arrays | None = None) -> Any:
        """`known`: arrays that equal those of the checkpoint, except for the options of optimizers."""
        prefix = owner_prefix(rank, is_own=self._saved[name]["is_own"])
        stored = ArraysBelow(self._checkpoint, f"{prefix}/{name}/")

        def read(key: str) -> np.ndarray:
            if known and key in known and key in stored.arrays and key != TREE and "param_groups" not in key:
                array, saved = known[key], stored.arrays[key]
                if (array.shape, array.dtype.name) == (saved.shape, saved.dtype):
                    return np.array(array[...], order="C")
            return stored.read(key)

        return decode(read)

    def _generators_in(self, facts: Mapping[str, Any] | None) -> SavedGenerators:
        names = [name.removeprefix(GENERATOR) for name in self._saved if name.startswith(GENERATOR)]
        entries = {name: self._saved[GENERATOR + name] for name in names}
        read = cache(lambda name, rank: self._read(GENERATOR + name, rank))
        return SavedGenerators(facts, entries, self._size_before == self._world.size, read)
