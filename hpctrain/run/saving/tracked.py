"""`TrackedState`: the objects whose state the checkpoints of a run hold, by their names.

`tracked_format.py` says how they are stored, and `tracked_loader.py` loads them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import numpy as np

from hpctrain.arrays.global_generators import Stateful
from hpctrain.base.formatting import listed
from hpctrain.checkpoint.publish import not_finite_error
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.snapshot import Held, take_snapshot
from hpctrain.checkpoint.tensor_file import num_bytes
from hpctrain.collectives.group import Group
from hpctrain.errors import CheckpointError, ModelError, is_out_of_memory
from hpctrain.layout.shards import Shard, whole
from hpctrain.run.not_finite import nan_parameters, not_finite_parts
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.saving.nested_objects import NestedObjects
from hpctrain.run.saving.state_tree import Arrays, encode
from hpctrain.run.saving.stateful import stateful
from hpctrain.run.saving.tracked_format import (
    FINISHED_LOOPS,
    FORMAT,
    GENERATOR,
    LOOP,
    METRICS,
    digest_of,
    owner_prefix,
)
from hpctrain.run.saving.tracked_loader import SavedGenerators, TrackedLoader, TrackedMetrics
from hpctrain.run.saving.tracked_model import TrackedModel, tracked_model


class TrackedGenerators(Protocol):
    """The global generators of a script. All ranks call each method."""

    def collect(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return facts for JSON that are the same on all ranks, and this rank's states of the generators in use."""

    def restore(self, saved: SavedGenerators) -> None:
        """Set the generators as they were at the checkpoint."""


class TrackedState:
    """All ranks call each method.

    Attributes:
        objects: by their names.
        generators, metrics: the run sets them.
        finished_loops: see `FinishedLoops`. It is empty except on rank 0, and None until a second loop has begun.
        constants: see `ModelState`; a job with a frozen base sets them.
    """

    def __init__(self, world: Group, checkpoint: Checkpoint | None, note: Callable[[str], None]) -> None:
        """`checkpoint`: the one that the run continues. Raises SettingsError if it has a newer format."""
        self._world = world
        self._ranks = world.rank_group
        self.objects: dict[str, Any] = {}
        self.constants: Collection[str] = ()
        self._models: dict[str, TrackedModel] = {}
        self.num_changes = 0  # of `_models`
        self.generators: TrackedGenerators | None = None
        self.metrics: TrackedMetrics | None = None
        self._not_finite: dict[str, set[str]] = {}  # of each object that is not distributed, when it was tracked
        self._diverged: list[str] = []  # on this rank, at the last `collect`
        self._diverged_by_rank: list[tuple[list[str], list[str]]] = []  # each with the first weight that is NaN
        self._as_tracked: dict[str, NestedObjects] = {}
        self._loading_themselves: set[str] = set()
        self._loader: TrackedLoader | None = None  # until training goes on
        self._saved_models: Collection[str] = ()
        self.finished_loops: dict[str, Any] | None = None
        if checkpoint:
            self._loader = TrackedLoader(world, checkpoint, self.objects, self._models, self._stateful, note)
            self._saved_models = self._loader.model_names
            self.finished_loops = self._loader.finished_loops()

    @property
    def saved_generators(self) -> SavedGenerators | None:
        """Those of the checkpoint, until training goes on."""
        return self._loader.generators if self._loader else None

    @property
    def models(self) -> list[TrackedModel]:
        """Those that are distributed."""
        return [model for model in self._models.values() if model.is_distributed]

    def optimizers_of(self, name: str) -> list[Any]:
        """Those whose state is saved under this name."""
        if name in self._models:
            return [] if self._is_part_of_model(name) else self._models[name].optimizers
        return [self.objects[name]] if hasattr(self.objects[name], "param_groups") else []

    def add(
        self,
        named: Mapping[str, Any],
        *,
        loads_known: bool = False,
        may_differ: bool = False,
        unchanged: Collection[str] = (),
    ) -> None:
        """Track these objects, and load their states if the run is continued. Raises ModelError.

        `loads_known`: also load those whose names were tracked before. `may_differ`: one that cannot be loaded is only
        an error if it is still tracked when training goes on. `unchanged`: the names of those whose `checksums` are
        still as they were after their load.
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
            self.num_changes += 1
        for name in sorted(named, key=lambda name: name not in self._models):  # a scheduler after its optimizer
            if self._is_part_of_model(name):
                continue
            self._ranks.each(partial(self._check, name))
            if name in replaced:
                self._as_tracked[name] = NestedObjects(named[name])
                if self._loader:
                    self._loader.forget(name)
            if is_new[name] or loads_known:
                self._load(name, may_differ=may_differ, is_unchanged=name in unchanged)
            if name not in self._models and not getattr(named[name], "may_be_infinite", False):
                self._not_finite[name] = {*not_finite_parts(self._stateful(name).get())}

    def add_unloaded(self, named: Mapping[str, Any]) -> None:
        """Track objects that read their saved states themselves, when they need them, into host memory."""
        self.objects |= named
        self._loading_themselves.update(named)

    @property
    def model_names(self) -> Collection[str]:
        return self._models.keys()

    def saved_models(self) -> dict[str, TrackedModel]:
        """Return each model once, by the name under which it is saved."""
        return {name: model for name, model in self._models.items() if not self._is_part_of_model(name)}

    def set_earlier_state(self, name: str, state: Any) -> None:
        """Before training goes on, give an object that is no distributed model another state. Raises ModelError."""
        assert self._loader
        self._ranks.each(partial(self._loader.set_state, name, state))

    def load_again(self, left_out: Collection[str], *, may_differ: bool, unchanged: Collection[str] = ()) -> None:
        """Undo what the script has done to its objects since they were loaded: see `add`. Raises ModelError."""
        for name in sorted(self.objects, key=lambda name: name not in self._models):
            if name not in left_out and name != LOOP and not self._is_part_of_model(name):
                self._load(name, may_differ=may_differ, is_unchanged=name in unchanged)

    def checksums(self, names: Iterable[str]) -> dict[str, int]:
        """Of the states of these objects on all ranks, without the options of optimizers."""
        names = [name for name in names if not self._is_part_of_model(name)]
        local = [*map(self._checksum, names)]
        of_all = self._ranks.gather(local) if names else []
        return {name: hash(sums) for name, sums in zip(names, zip(*of_all, strict=True), strict=True)}

    def _checksum(self, name: str) -> int:
        model = self._models.get(name)
        if model and not any(self._ranks.gather(not model.has_only_arrays())):
            return ModelState(model.synchronizer, "", self.constants).checksum()
        state = self._stateful(name).get()
        if self.optimizers_of(name):
            state = _without_options(state)
        return self._ranks.each(lambda: int.from_bytes(digest_of(encode(state, name))))

    def _load(self, name: str, *, may_differ: bool, is_unchanged: bool) -> None:
        if self._loader:
            self._loader.load(name, self.metrics, may_differ=may_differ, is_unchanged=is_unchanged)

    def check_loaded(self) -> None:
        """Raise ModelError if an object has not got its saved state."""
        if self._loader:
            self._loader.check_loaded()

    def find_diverged(self, step: int) -> list[str]:
        """The objects in which `collect` found new values that are not finite; each once, since one may be a loss.

        Raises NonFiniteLossError if they are certainly weights, as a save does for those of a distributed model.
        """
        of_all, self._diverged_by_rank = self._diverged_by_rank, []
        for _, names in of_all:
            if names:
                raise not_finite_error(step, names)
        diverged = sorted({name for names, _ in of_all for name in names})
        for name in diverged:
            del self._not_finite[name]
        return diverged

    def _is_part_of_model(self, name: str) -> bool:
        """Whether it is saved with a model that has another name: that in the checkpoint, or else an earlier one."""
        model = self._models.get(name)
        if model is None:
            return False
        names = [other for other, known in self._models.items() if known.module is model.module]
        saved_names = [other for other in names if other in self._saved_models]
        return (saved_names or names)[0] != name

    def _stateful(self, name: str) -> Stateful:
        model = self._models.get(name)
        return model.whole() if model else stateful(name, self.objects[name])

    def _check(self, name: str) -> None:
        if name not in self._models:
            encode(self._stateful(name).get(), name)
        else:
            encode(self._models[name].options().get(), name)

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
        if self._loader:
            self._loader.check_all_tracked()
            self._loader.note_missing(name for name in self._models if not self._is_part_of_model(name))
        self._loader = None

    def collect(self, *, with_generators: bool) -> tuple[dict[str, Any], Snapshots]:
        """The entry for the state of a checkpoint, and its arrays. Raises CheckpointError."""
        entries: dict[str, dict[str, Any]] = {}
        in_parallel: list[ModelState] = []
        sources = {}
        self._diverged = []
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
        if self.finished_loops is not None:
            further[FINISHED_LOOPS] = self.finished_loops
        if with_generators and self.generators:
            entry["draws"], states = self.generators.collect()
            further |= {GENERATOR + name: state for name, state in states.items()}
        trees: dict[str, Arrays] = {}
        if not (self.objects or "draws" in entry):
            return entry, self._snapshots(in_parallel, trees, entries)

        def encode_all() -> tuple[dict[str, bytes], dict[str, Any], tuple[list[str], list[str]]]:
            trees.update({name: self._encode(source, name) for name, source in sources.items()})
            trees.update({name: encode(state, name) for name, state in further.items()})
            is_alone = self._world.size == 1  # then there is nothing to compare
            digests = {name: b"" if is_alone else digest_of(arrays) for name, arrays in trees.items()}
            unreplaced = {name: nested.unreplaced() for name, nested in self._as_tracked.items() if name in entries}
            weights = [f"{name}.{weight}" for name in self._diverged for weight in nan_parameters(self.objects[name])]
            return digests, {} if self._world.rank else unreplaced, (self._diverged, weights[:1])

        try:
            gathered = self._ranks.collect(encode_all)
        except ModelError as error:
            raise CheckpointError(f"no checkpoint is written: {error}") from None
        self._diverged_by_rank = [diverged for _, _, diverged in gathered]
        of_all = [digests for digests, _, _ in gathered]
        for name in [*trees]:
            if any(name not in of_rank for of_rank in of_all):
                del trees[name]
            else:
                entries.setdefault(name, {})["is_own"] = any(of_rank[name] != of_all[0][name] for of_rank in of_all)
        for name, paths in gathered[0][1].items():
            if paths:
                entries[name]["unreplaced"] = paths
        return entry, self._snapshots(in_parallel, trees, entries)

    def _encode(self, source: Stateful, name: str) -> Arrays:
        """Raises ModelError. A `state_dict()` may make a copy, so a save calls it once."""
        try:
            state = source.get()
            arrays = encode(state, name)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            raise ModelError(
                f"there is no memory for the state of {name} ({str(error)[:200] or 'MemoryError'}): ask for more, or "
                "let state_dict() return its tensors without copying them. Earlier checkpoints are not affected"
            ) from None
        before = self._not_finite.get(name)
        if before is not None and name not in self._models and not before.issuperset(not_finite_parts(state)):
            self._diverged.append(name)
        return arrays

    def _metric_states(self) -> dict[str, Any]:
        if self.metrics is None:
            return {}
        states = {METRICS + name: self.metrics.state_of(thing) for name, thing in self.objects.items()}
        return {name: state for name, state in states.items() if state}

    def _snapshots(
        self, models: list[ModelState], trees: Mapping[str, Arrays], entries: Mapping[str, Any]
    ) -> Snapshots:
        rank, everyone = self._world.rank, tuple(range(self._world.size))
        held: list[Held] = []
        resume_bytes = 0
        for name, arrays in trees.items():
            is_own = entries[name]["is_own"]
            kind, owners = owner_prefix(rank, is_own=is_own), (rank,) if is_own else everyone
            for key, array in arrays.items():
                held.append((Shard(f"{kind}/{name}/{key}", array.shape, whole(array.shape), owners), array))
                if name in self._loading_themselves and not isinstance(array, np.ndarray):
                    resume_bytes += num_bytes(array)
        if trees:
            yield replace(take_snapshot(self._world.comm, held), resume_bytes=resume_bytes)
        for model in models:
            yield from model.snapshots()


def _without_options(state: Any) -> Any:
    """The state of optimizers, or of a model with them, without their `param_groups`."""
    if isinstance(state, list):
        return [*map(_without_options, state)]
    if isinstance(state, Mapping):
        return {key: _without_options(value) for key, value in state.items() if key != "param_groups"}
    return state
