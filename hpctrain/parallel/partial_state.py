"""Conversion between the state of the whole model and the state on one rank: its stage, and its parts of parameters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.parts import read_part
from hpctrain.collectives.group import Group
from hpctrain.layout.parts import Parts, held_shape, whole_shape
from hpctrain.layout.shards import Slices
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.state import ArrayKind, Described, Segment, StateSource, parameters_in
from hpctrain.parallel.trainable import Trainable

PartsByName = Mapping[str, Parts]
"""This rank's part of each parameter, by name."""


def in_whole_arrays(segments: Iterable[Segment], parts: PartsByName) -> Iterator[Segment]:
    """The same elements, as those of the whole model."""
    for segment in segments:
        its = _parts_of(segment.name, parts) if parts else None
        if its and segment.global_shape == held_shape(its):  # an optimizer may also have single numbers
            segment = replace(segment, global_shape=whole_shape(its), parts=its)
        yield segment


def by_every_name(model: Any, parts: PartsByName) -> PartsByName:
    """The same parts, also under the other names of parameters that layers of a torch module share."""
    if not parts or not hasattr(model, "state_dict"):
        return parts
    named = model.state_dict(keep_vars=True)
    known = {id(its): parts[name] for name, its in named.items() if name in parts}
    return {**parts, **{name: known[id(its)] for name, its in named.items() if id(its) in known}}


def names_of_weights(model: Any) -> dict[str, list[str]]:
    """By each name of a parameter that layers of a torch module share, all of its names."""
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False) if is_torch(model) else ():
        names.setdefault(id(parameter), []).append(name)
    return {name: alike for alike in names.values() if len(alike) > 1 for name in alike}


class StateOfParts:
    """Implements `StateSource`: another source, reduced to this rank's parts of its arrays."""

    def __init__(self, source: StateSource, parts: PartsByName) -> None:
        self._source = source
        found = {name: _parts_of(name, parts) for name in source.arrays}
        self._parts = {
            name: its for name, its in found.items() if its and source.arrays[name].shape == whole_shape(its)
        }
        shared: Mapping[str, Described] = {
            name: ArrayKind(held_shape(its), source.arrays[name].dtype) for name, its in self._parts.items()
        }
        self.arrays = {**source.arrays, **shared}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """For the part of this rank."""
        if name not in self._parts:
            return self._source.read(name, slices, out)
        return read_part(partial(self._source.read, name), self._parts[name], slices)


def num_elsewhere(parts: PartsByName) -> int:
    """The number of weights of these parameters that this rank does not hold."""
    return sum(prod(whole_shape(its)) - prod(held_shape(its)) for its in parts.values())


def _parts_of(name: str, parts: PartsByName) -> Parts | None:
    return next((parts[its] for its in parameters_in(name) if its in parts), None)


class StateOfStage:
    """Implements `StateSource`: another source, without the parameters of other stages."""

    def __init__(self, source: StateSource, pipeline: Group, trainable: Trainable) -> None:
        """All ranks of the pipeline axis."""
        here = {name for bucket in trainable.buckets for name in bucket.names}
        here |= {its.name.partition("/")[2] for its in trainable.state.segments() if its.kind == "model"}
        elsewhere = set().union(*pipeline.comm.gather_objects(here)) - here
        self._source = source
        self.arrays = {name: its for name, its in source.arrays.items() if not is_of(elsewhere, name)}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """For the part of this stage."""
        return self._source.read(name, slices, out)


def of_rank(source: StateSource, parts: PartsByName, pipeline: Group, trainable: Trainable) -> StateSource:
    """The part of the whole model's state that belongs to this rank. All ranks of the pipeline axis."""
    return StateOfStage(StateOfParts(source, parts), pipeline, trainable)


def is_of(parameters: Set[str], name: str) -> bool:
    """Whether an array of the state is of them."""
    return bool(parameters) and not parameters.isdisjoint(parameters_in(name))
