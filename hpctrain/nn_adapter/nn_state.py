"""The state of a model of `hpctrain.nn` and its optimizer on one rank, by name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of, namespace_of
from hpctrain.errors import CheckpointMismatchError
from hpctrain.nn_adapter.nn_buffers import NnBuffers
from hpctrain.optim.optimizer import Optimizer
from hpctrain.parallel.state import Segment, StateSource, check_model, read_elements, segments_of


class NnOptimizerState:
    """The optimizer state of parameters, or of parts of them, under the names of its `state_dict()`."""

    def __init__(
        self, optimizer: Optimizer, shapes: Mapping[str, tuple[int, ...]], elements: Mapping[str, Sequence[slice]]
    ) -> None:
        """`shapes`: of whole parameters; `elements`: for each parameter the flattened elements whose state is here, in
        order.
        """
        self._optimizer = optimizer
        self._shapes = shapes
        self._elements = elements

    def segments(self) -> Iterator[Segment]:
        """The complete state."""
        yield Segment("optimizer/step", (), 0, np.array(self._optimizer.num_steps))
        for key, name, array in self._arrays():
            if array.size or not prod(self._shapes[name]):
                yield from segments_of(f"optimizer/{key}", self._shapes[name], self._elements[name], array.reshape(-1))

    def load(self, source: StateSource) -> None:
        """Writes into the existing arrays."""
        self._optimizer.num_steps = int(source.read("optimizer/step"))
        for key, name, array in self._arrays():
            flat = array.reshape(-1)
            library_of(flat).from_host(read_elements(source, f"optimizer/{key}", self._elements[name]), flat)

    def _arrays(self) -> Iterator[tuple[str, str, Any]]:
        """For each array its name, the name of its parameter, and the array."""
        state = self._optimizer.state_dict()
        for name in self._elements:
            for kind in self._optimizer.slots:
                key = f"{name}.{kind}"
                yield key, name, state[key]


class NnState:
    """Implements `State`."""

    def __init__(
        self,
        values: Mapping[str, Any],
        shapes: Mapping[str, tuple[int, ...]],
        optimizer: Optimizer,
        buffers: NnBuffers,
        *,
        updates: bool,
        loaded: Mapping[str, slice] | None = None,
    ) -> None:
        """State of parameters.

        Args:
            values: for each parameter the whole array, or 1-D the part that this rank's optimizer updates.
            shapes: of the whole parameters.
            optimizer: of all of them.
            buffers: of the model.
            updates: whether this rank's optimizer updates any weights. If other ranks update all, it has no state.
            loaded: the elements of each whole array that this rank loads, if others load the rest.
        """
        self._values, self._loaded = values, loaded
        self._shapes = shapes
        self._optimizer, self._buffers = optimizer, buffers
        state = optimizer.state_dict()
        elements = {name: [self._held(name, state[f"{name}.{kind}"])] for kind in optimizer.slots for name in values}
        self._kept = NnOptimizerState(optimizer, shapes, elements) if updates else None

    def _held(self, name: str, array: Any) -> slice:
        """The elements of a parameter for which an array has values."""
        size = prod(self._shapes[name])
        return slice(0, size) if array.size == size else self._optimizer.parts[name]

    def segments(self) -> Iterator[Segment]:
        """Model, and the part of the optimizer state on this rank."""
        for its in self.weights():
            yield replace(its, name=f"model/{its.name}")
        for name, array in self._buffers.named.items():
            yield Segment(f"model/{name}", array.shape, 0, array)
        if self._kept:
            yield from self._kept.segments()

    def weights(self) -> Iterator[Segment]:
        """The stored weights."""
        for name, value in self._values.items():
            if value.size or not prod(self._shapes[name]):
                yield Segment(name, self._shapes[name], self._held(name, value).start, value)

    def load(self, source: StateSource) -> None:
        """Writes into the existing arrays."""
        kinds = {name: (self._shapes[name], (value.dtype.name,)) for name, value in self._values.items()}
        buffers = self._buffers.named
        check_model(source, kinds | {name: (array.shape, (array.dtype.name,)) for name, array in buffers.items()})
        for name, array in buffers.items():
            array[...] = namespace_of(array).asarray(source.read(f"model/{name}"))
        self._buffers.note_agreement()
        for name, value in self._values.items():
            flat, elements = value.reshape(-1), self._held(name, value)
            if self._loaded:
                flat = flat[elements := self._loaded[name]]
            library_of(flat).from_host(read_elements(source, f"model/{name}", [elements]), flat)
        found = {name.removeprefix("optimizer/") for name in source.arrays if name.startswith("optimizer/")}
        if not found:
            return
        expected = {"step", *(f"{name}.{kind}" for name in self._values for kind in self._optimizer.slots)}
        if found != expected:
            raise CheckpointMismatchError(
                f"the state does not fit the optimizer {type(self._optimizer).__name__}: "
                f"missing {sorted(expected - found)}, unknown {sorted(found - expected)}"
            )
        if self._kept:
            self._kept.load(source)
        self._optimizer.num_steps = int(source.read("optimizer/step"))
