"""`StateProbe`: some elements of each array of a run's state, at places that do not depend on the mesh."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.library import on_host
from hpctrain.comm.communicator import Communicator
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.saving.stateful import stateful
from hpctrain.run.saving.tracked_format import LOOP
from hpctrain.run.saving.tracked_model import tracked_model

_MOST_ELEMENTS = 128


@dataclass
class StateProbe:
    """Elements by names such as "model/0.weight" and "scheduler/last_epoch".

    Attributes:
        arrays: of floating-point numbers.
        numbers: single numbers, and arrays of integers.
    """

    arrays: dict[str, list[float]] = field(default_factory=dict)
    numbers: dict[str, list[float]] = field(default_factory=dict)

    def add_tree(self, name: str, tree: Any) -> None:
        """Add the numbers in a `state_dict()`. Texts are left out, because they may name the run directory."""
        if isinstance(tree, Mapping):
            for key, item in tree.items():
                self.add_tree(f"{name}/{key}", item)
        elif isinstance(tree, Sequence) and not isinstance(tree, str | bytes):
            for index in _places(len(tree)):
                self.add_tree(f"{name}/{index}", tree[index])
        elif isinstance(tree, int | float | np.integer | np.floating):
            self.numbers[name] = [float(tree)]
        elif hasattr(tree, "full_tensor"):  # a DTensor, which all ranks have
            self.add_tree(name, tree.detach().full_tensor())
        elif hasattr(tree, "reshape") and prod(tree.shape):
            elements = on_host(tree.reshape(-1)[_places(prod(tree.shape))])
            kind = self.arrays if tree.shape and elements.dtype.kind in "fc" else self.numbers
            kind[name] = _as_floats(elements)

    def add_snapshots(self, snapshots: Snapshots, comm: Communicator) -> None:
        """Add arrays of which each rank may have a part. All ranks; rank 0 gets the result."""
        local: dict[str, dict[int, float]] = {}
        for snapshot in snapshots:
            for shard, values in snapshot.held:
                if shard.owners[0] == comm.rank:
                    local.setdefault(shard.name, {}).update(_elements_in(shard, values))
        merged: dict[str, dict[int, float]] = {}
        for of_rank in comm.gather_objects(local, root=0):
            for name, elements in of_rank.items():
                merged.setdefault(name, {}).update(elements)
        for name, elements in merged.items():
            # What a strategy keeps for each rank is left out: its effect shows in the weights.
            if elements and "rank-" not in name.partition("/")[0]:
                self.arrays[name] = [elements[place] for place in sorted(elements)]

    def add_tracked(self, objects: Mapping[str, Any], comm: Communicator) -> None:
        """Add what `Run.track` has got. All ranks; rank 0 gets the result."""
        modules: list[Any] = []
        for name, thing in objects.items():
            if name == LOOP:
                continue
            model = tracked_model(thing)
            if model is None:
                self.add_of_ranks(name, stateful(name, thing).get(), comm)
            elif not any(model.module is module for module in modules):
                if all(comm.gather_objects(model.has_only_arrays())):
                    prefix = f"{name}." if modules else ""
                    self.add_snapshots(ModelState(model.synchronizer, prefix).snapshots(), comm)
                else:
                    self.add_tree(name, model.whole().get())
                modules.append(model.module)

    def add_of_ranks(self, name: str, tree: Any, comm: Communicator) -> None:
        """An object that differs between ranks gets other names, so it is not compared with a run on one rank."""
        local = StateProbe()
        local.add_tree(name, tree)
        probes = comm.gather_objects(local, root=0)
        is_common = len({repr(probe) for probe in probes}) == 1
        for rank, probe in enumerate(probes):
            suffix = "" if is_common else f" of rank {rank}"
            self.arrays |= {key + suffix: elements for key, elements in probe.arrays.items()}
            self.numbers |= {key + suffix: elements for key, elements in probe.numbers.items()}


@cache
def _places(length: int) -> list[int]:
    if length <= _MOST_ELEMENTS:
        return list(range(length))
    # Random places, since a stride could stay in one column. Python's generator has its position last.
    chosen = np.random.default_rng(0).choice(length - 1, _MOST_ELEMENTS - 1, replace=False)
    return [*sorted(chosen.tolist()), length - 1]


def _elements_in(shard: Any, values: Any) -> dict[int, float]:
    """The probed elements that lie in a shard, by their places in the flattened whole array."""
    if not prod(values.shape):
        return {}
    if not shard.global_shape:
        return {0: _as_floats(values[...])[0]}
    places = np.array(_places(prod(shard.global_shape)))
    axes = list(zip(np.unravel_index(places, shard.global_shape), shard.slices, strict=True))
    is_inside = np.all([(cut.start <= index) & (index < cut.stop) for index, cut in axes], axis=0)
    elements = values[tuple(index[is_inside] - cut.start for index, cut in axes)]
    return dict(zip(places[is_inside].tolist(), _as_floats(elements), strict=True))


def _as_floats(elements: np.ndarray) -> list[float]:
    return [float(element.real + element.imag) for element in elements.reshape(-1)]
