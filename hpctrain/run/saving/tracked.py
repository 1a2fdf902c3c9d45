"""`TrackedState`: the objects whose state the checkpoints of a run hold, by their names.

A distributed model and its optimizers are written in parallel: see `model_state.py`. Any other object is a tree (see
`state_tree.py`) below "tracked/NAME/" if it is the same on all ranks, and else below "tracked-0003/NAME/" for each.
The entry "tracked" of the checkpoint's state says which it is.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from hashlib import blake2b
from typing import Any, Protocol
from zlib import crc32

import numpy as np

from hpctrain.arrays.global_generators import Stateful
from hpctrain.base.formatting import listed
from hpctrain.checkpoint.node_memory import UnreadableSnapshotError
from hpctrain.checkpoint.publish import not_finite_error
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.snapshot import take_snapshot
from hpctrain.collectives.group import Group
from hpctrain.errors import CheckpointError, HpctrainError, ModelError, SettingsError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.parallel.state import Segment, shards
from hpctrain.run.not_finite import nan_parameters, not_finite_parts
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.model_state import ArraysBelow, ModelState
from hpctrain.run.saving.nested_objects import NestedObjects, reuse_nested
from hpctrain.run.saving.state_tree import Arrays, decode, encode
from hpctrain.run.saving.stateful import on_present_devices, stateful
from hpctrain.run.saving.tracked_model import TrackedModel, tracked_model

FORMAT = 1
LOOP = "hpctrain_loop"
"""The name under which the position of a script is tracked."""

_LARGE_BYTES = 2**16  # of an array for which a hash would take most of the time of a snapshot
_GENERATOR = "generator."  # before the name of a global one; no keyword argument has a dot
_METRICS = "metrics."  # before the name of an object, for the torchmetrics metrics in it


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


class TrackedGenerators(Protocol):
    """The global generators of a script. All ranks call each method."""

    def collect(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return facts for JSON that are the same on all ranks, and this rank's states of the generators in use."""

    def restore(self, saved: SavedGenerators) -> None:
        """Set the generators as they were at the checkpoint."""


class TrackedMetrics(Protocol):
    """The states of torchmetrics, which `state_dict()` leaves out."""

    def state_of(self, thing: Any) -> dict[str, Any]:
        """Return this rank's states of the metrics in an object; nothing if it has none."""

    def load(self, thing: Any, read: Callable[[int], Mapping[str, Any]], size_before: int) -> None:
        """`read` returns what `state_of` gave on a rank of the earlier start."""


class TrackedState:
    """All ranks call each method.

    Attributes:
        objects: by their names.
        generators, metrics: the run sets them.
        constants: see `ModelState`; a job with a frozen base sets them.
        saved_generators: those of the checkpoint, until training goes on.
    """

    def __init__(self, world: Group, checkpoint: Checkpoint | None, note: Callable[[str], None]) -> None:
        """`checkpoint`: the one that the run continues. Raises SettingsError if it has a newer format."""
        self._world, self._checkpoint, self._show_note = world, checkpoint, note
        self._ranks = RankGroup(world.rank, world.size, world.comm.gather_objects)
        before = checkpoint.state.get("tracked", {}) if checkpoint else {}
        if before.get("format", FORMAT) != FORMAT:
            raise SettingsError(
                f"the tracked objects of the checkpoint have format {before['format']!r}, but this version of hpctrain "
                f"reads format {FORMAT}: install a newer one"
            )
        self._saved: Mapping[str, Any] = before.get("objects", {})
        self._size_before: int = before.get("world_size", world.size)
        self.objects: dict[str, Any] = {}
        self.constants: Collection[str] = ()
        self._models: dict[str, TrackedModel] = {}
        self.generators: TrackedGenerators | None = None
        self.metrics: TrackedMetrics | None = None
        self.saved_generators = self._generators_in(checkpoint, before.get("draws")) if checkpoint else None
        self._not_finite: dict[str, set[str]] = {}  # of each object that is not distributed, when it was tracked
        self._as_tracked: dict[str, NestedObjects] = {}
        self._as_loaded: dict[str, tuple[bytes, NestedObjects]] = {}  # with the digest of the state
        self._load_errors: dict[str, ModelError] = {}  # of objects that the script may still replace
        self._notes: set[str] = set()

    @property
    def models(self) -> list[TrackedModel]:
        """Those that are distributed."""
        return [model for model in self._models.values() if model.is_distributed]

    def optimizers_of(self, name: str) -> list[Any]:
        """Those whose state is saved under this name."""
        if name in self._models:
            return [] if self._is_part_of_model(name) else self._models[name].optimizers
        return [self.objects[name]] if hasattr(self.objects[name], "param_groups") else []

    def add(self, named: Mapping[str, Any], *, loads_known: bool = False, may_differ: bool = False) -> None:
        """Track these objects, and load their states if the run is continued. Raises ModelError.

        `loads_known`: also load those whose names were tracked before. `may_differ`: one that cannot be loaded is only
        an error if it is still tracked when training goes on.
        """
        if any(names != sorted(named) for names in self._ranks.gather(sorted(named))):
            raise ModelError("run.track() got other names on some ranks: track the same objects on all")
        for name in named:
            if not name.isidentifier():
                raise ModelError(f"run.track() got the name {name!r}: use only letters, digits and underscores")
        is_new = {name: name not in self.objects for name in named}
        replaced = {name for name, thing in named.items() if self.objects.get(name) is not thing}
        self.objects |= named
        for name, thing in named.items():
            self._models.pop(name, None)
            if model := tracked_model(thing):
                self._models[name] = model
        for name in sorted(named, key=lambda name: name not in self._models):  # a scheduler after its optimizer
            if self._is_part_of_model(name):
                continue
            self._ranks.each(partial(self._check, name))
            if name in replaced:
                self._as_tracked[name] = NestedObjects(named[name])
                self._as_loaded.pop(name, None)
            if is_new[name] or loads_known:
                self._load(name, may_differ=may_differ)
            if name not in self._models and not getattr(named[name], "may_be_infinite", False):
                self._not_finite[name] = {*not_finite_parts(self._stateful(name).get())}

    @property
    def model_names(self) -> Collection[str]:
        return self._models.keys()

    def load_again(self, left_out: Collection[str], *, may_differ: bool) -> None:
        """Undo what the script has done to its objects since they were loaded. Raises ModelError."""
        for name in sorted(self.objects, key=lambda name: name not in self._models):
            if name not in left_out and name != LOOP and not self._is_part_of_model(name):
                self._load(name, may_differ=may_differ)

    def _load(self, name: str, *, may_differ: bool) -> None:
        if self._checkpoint is None:
            return
        self._load_state(self._checkpoint, name, may_differ=may_differ)
        if self.metrics and _METRICS + name in self._saved and name not in self._load_errors:
            read = partial(self._read, self._checkpoint, _METRICS + name)
            self._ranks.each(partial(self.metrics.load, self.objects[name], read, self._size_before))

    def _load_state(self, checkpoint: Checkpoint, name: str, *, may_differ: bool) -> None:
        if name in self._as_loaded:
            digest, _ = self._as_loaded[name]
            if all(self._ranks.collect(lambda: self._digest_of(name) == digest)):
                return
            self._note(f"{name} is loaded again, because the script has changed it on its way to the checkpoint")
        self._load_errors.pop(name, None)
        try:
            self._ranks.each(partial(self._restore, checkpoint, name))
        except ModelError as error:
            if not may_differ:
                raise
            self._load_errors[name] = error
            return
        if name not in self._models and name != LOOP:
            self._as_loaded[name] = self._digest_of(name), NestedObjects(self.objects[name])

    def _digest_of(self, name: str) -> bytes:
        return _digest(encode(self._stateful(name).get(), name))

    def check_loaded(self) -> None:
        """Raise ModelError if an object has not got its saved state."""
        for error in self._load_errors.values():
            raise error

    def _note(self, message: str) -> None:
        if message not in self._notes:
            self._notes.add(message)
            self._show_note(message)

    def find_diverged(self, step: int) -> list[str]:
        """The objects that have got values that are not finite; each only once, since a loss may be among them.

        Raises NonFiniteLossError if they are certainly weights, as a save does for those of a distributed model.
        """
        diverged, weights = [], []
        for name, before in self._not_finite.items():
            if name not in self._models and not before.issuperset(not_finite_parts(self._stateful(name).get())):
                diverged.append(name)
                weights += [f"{name}.{parameter}" for parameter in nan_parameters(self.objects[name])]
        of_all = self._ranks.gather((diverged, weights[:1]))
        for _, names in of_all:
            if names:
                raise not_finite_error(step, names)
        diverged = sorted({name for names, _ in of_all for name in names})
        for name in diverged:
            del self._not_finite[name]
        return diverged

    def _is_part_of_model(self, name: str) -> bool:
        """Whether it is saved with a model that is tracked under an earlier name."""
        model = self._models.get(name)
        first = next((other for other, known in self._models.items() if model and known.module is model.module), name)
        return first != name

    def _stateful(self, name: str) -> Stateful:
        model = self._models.get(name)
        return model.whole() if model else stateful(name, self.objects[name])

    def _check(self, name: str) -> None:
        if name not in self._models:
            encode(self._stateful(name).get(), name)
        else:
            encode(self._models[name].options().get(), name)

    def _restore(self, checkpoint: Checkpoint, name: str) -> None:
        entry, model = self._saved.get(name), self._models.get(name)
        if entry is None:
            self._note(f"{name} is not in the checkpoint, so it keeps its present state")
            return
        if ("is_model" in entry) != bool(model):
            was, now = ("", " not") if model is None else (" not", "")
            raise ModelError(
                f"{name} was{was} distributed when the checkpoint was written, but is{now} now: call run.track() after "
                "distribute(), with the same objects in the same order"
            )
        if entry["is_own"] and self._size_before != self._world.size:
            self._note(f"{name} differed between the {self._size_before} ranks: all continue with that of rank 0")
        try:
            if model and "layout" in entry:
                for message in ModelState(model.synchronizer, entry["prefix"]).load(checkpoint, entry["layout"]):
                    self._note(message)
            loaded = model.options() if model and "layout" in entry else self._stateful(name)
            present = None if model else loaded.get()
            saved = self._read(checkpoint, name, self._world.rank if self._size_before == self._world.size else 0)
            saved = on_present_devices(saved, present)
            if present is self.objects[name]:
                self._keep_references(name, saved)
            loaded.set(saved)
        except UnreadableSnapshotError:
            raise
        except Exception as error:
            cause = f"{error}" if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
            raise ModelError(
                f"{name} cannot be loaded from {checkpoint.path}: {cause[:600]}. Create it as before, or start "
                "again in another directory"
            ) from None

    def _keep_references(self, name: str, saved: Any) -> None:
        thing = self.objects[name]
        if name not in self._as_loaded:
            reuse_nested(thing, saved, {*self._saved[name].get("unreplaced", ())})
            return
        _, nested = self._as_loaded[name]
        reuse_nested(thing, saved, {*nested.unreplaced()})
        if isinstance(thing, Mapping):  # an edited script may have added entries after `track`
            saved.update({key: value for key, value in thing.items() if key not in saved})

    def _read(self, checkpoint: Checkpoint, name: str, rank: int) -> Any:
        return decode(ArraysBelow(checkpoint, f"{_kind(rank, is_own=self._saved[name]['is_own'])}/{name}/").read)

    def _generators_in(self, checkpoint: Checkpoint, facts: Mapping[str, Any] | None) -> SavedGenerators:
        names = [name.removeprefix(_GENERATOR) for name in self._saved if name.startswith(_GENERATOR)]
        entries = {name: self._saved[_GENERATOR + name] for name in names}
        read = cache(lambda name, rank: self._read(checkpoint, _GENERATOR + name, rank))
        return SavedGenerators(facts, entries, self._size_before == self._world.size, read)

    def restore_generators(self) -> None:
        """Set the global generators as they were at the checkpoint, unless training has gone on."""
        if self.generators and self.saved_generators:
            self.generators.restore(self.saved_generators)

    def end_restoring(self) -> None:
        """Training goes on: raise ModelError if some state would be lost."""
        self.check_loaded()
        if late := [name for name, thing in self.objects.items() if name not in self._models and tracked_model(thing)]:
            raise ModelError(
                f"{listed(late)} was tracked before it was distributed: call run.track() after distribute()"
            )
        missing = [name for name in self._saved if name not in self.objects and "." not in name]
        if self._checkpoint and missing:
            raise ModelError(
                f"the checkpoint {self._checkpoint.path} has the state of {listed(missing)}: pass all of it to "
                "run.track() before the first step, or start again in another directory"
            )
        self._checkpoint = self.saved_generators = None
        self._as_loaded.clear()

    def collect(self, *, with_generators: bool) -> tuple[dict[str, Any], Snapshots]:
        """The entry for the state of a checkpoint, and its arrays. Raises CheckpointError."""
        entries: dict[str, dict[str, Any]] = {}
        in_parallel: list[ModelState] = []
        sources = {}
        for name in self.objects:
            if self._is_part_of_model(name):
                continue
            entries[name], sources[name] = {}, self._stateful(name)
            if model := self._models.get(name):
                entries[name]["is_model"] = True
                if not any(self._ranks.gather(not model.has_only_arrays())):
                    state = ModelState(model.synchronizer, f"{name}." if in_parallel else "", self.constants)
                    entries[name] |= {"prefix": state.prefix, "layout": state.layout()}
                    in_parallel.append(state)
                    sources[name] = model.options()
        entry = {"format": FORMAT, "world_size": self._world.size, "objects": entries}
        further = self._metric_states()
        if with_generators and self.generators:
            entry["draws"], states = self.generators.collect()
            further |= {_GENERATOR + name: state for name, state in states.items()}

        def encode_all() -> dict[str, Arrays]:
            encoded = {name: encode(source.get(), name) for name, source in sources.items()}
            return encoded | {name: encode(state, name) for name, state in further.items()}

        try:
            trees = self._ranks.each(encode_all)
        except ModelError as error:
            raise CheckpointError(f"no checkpoint is written: {error}") from None
        digests = {name: _digest(arrays) for name, arrays in trees.items()}
        of_all = self._ranks.gather(digests)
        for name in [*trees]:
            if any(name not in of_rank for of_rank in of_all):
                del trees[name]
            else:
                entries.setdefault(name, {})["is_own"] = any(of_rank[name] != digests[name] for of_rank in of_all)
        unreplaced = {name: nested.unreplaced() for name, nested in self._as_tracked.items() if name in entries}
        for name, paths in self._ranks.once(lambda: unreplaced).items():
            if paths:
                entries[name]["unreplaced"] = paths
        return entry, self._snapshots(in_parallel, trees, entries)

    def _metric_states(self) -> dict[str, Any]:
        if self.metrics is None:
            return {}
        states = {_METRICS + name: self.metrics.state_of(thing) for name, thing in self.objects.items()}
        return {name: state for name, state in states.items() if state}

    def _snapshots(
        self, models: list[ModelState], trees: Mapping[str, Arrays], entries: Mapping[str, Any]
    ) -> Snapshots:
        def segments() -> Iterator[Segment]:
            for name, arrays in trees.items():
                kind = _kind(self._world.rank, is_own=entries[name]["is_own"])
                yield from (Segment(f"{kind}/{name}/{key}", array.shape, 0, array) for key, array in arrays.items())

        if trees:
            yield take_snapshot(self._world.comm, shards(self._world.comm, segments()))
        for model in models:
            yield from model.snapshots()


def _kind(rank: int, *, is_own: bool) -> str:
    return f"tracked-{rank:04d}" if is_own else "tracked"


def _digest(arrays: Arrays) -> bytes:
    digest = blake2b(digest_size=16)
    for array in arrays.values():
        content = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
        digest.update(crc32(content).to_bytes(4) if len(content) > _LARGE_BYTES else content)
    return digest.digest()
