"""The state of a torch module and its optimizers on one rank, by the names that torch uses."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from hpctrain.arrays.library import on_host
from hpctrain.errors import CheckpointError, CheckpointMismatchError
from hpctrain.parallel.adapters.torch_custom_pieces import CustomPieceStep
from hpctrain.parallel.adapters.torch_movable_views import in_own_storage
from hpctrain.parallel.adapters.torch_parameters import (
    OwnedPart,
    ParameterPlace,
    dtypes_of,
    from_host,
    persistent_tensors,
    read_into,
    take_over_changes,
)
from hpctrain.parallel.adapters.torch_piece_step import OptimizerStep, PieceStep, find_state, state_segment
from hpctrain.parallel.state import GivenState, Segment, StateSource, check_model, read_elements
from hpctrain.parallel.trainable import Bucket

Named = tuple[str, torch.Tensor, ParameterPlace | None]
"""A tensor of the model with its name and its position; None: not in a bucket."""


class TorchState:
    """Implements `State`."""

    def __init__(
        self,
        model: torch.nn.Module,
        names: Sequence[str],
        places: Sequence[ParameterPlace],
        buckets: Sequence[Bucket],
        parts: Sequence[OwnedPart],
        steps: Sequence[OptimizerStep],
        *,
        has_all_weights: bool,
        loaded_part: Callable[[torch.Tensor], slice] = lambda weights: slice(0, len(weights)),
        own: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
        loaded: Callable[[], None] = lambda: None,
    ) -> None:
        """`names` of the trained parameters, `places` of these and of sharded frozen ones, this rank's `parts`.

        `has_all_weights`: all weights of the buckets exist between steps, not only that part. `own` returns the stored
        value of a tensor that is not trained. `loaded` is called after each `load`. `loaded_part`: see `WeightSync`.
        """
        self.model = model
        self._names = names
        self._places = places
        self._place_of: dict[torch.Tensor, ParameterPlace] = {place.parameter: place for place in places}
        self._buckets = buckets
        self._parts = parts
        self._steps = steps
        self._has_all_weights = has_all_weights
        self._loaded_part = loaded_part
        self._own = own
        self._loaded = loaded
        self.keeps_objects = False  # whether extra state that is no tensor stays in the module, and is not saved
        self._masters: dict[torch.Tensor, torch.Tensor] = {}

    def segments(self) -> Iterator[Segment]:
        """For the module the entries of state_dict(), for the optimizers "<parameter>/<state>"."""
        yield from self._segments_of(self._named(skips_objects=self.keeps_objects))
        for step in self._steps:
            yield from self._of_step(step)

    def _segments_of(self, named: Iterable[Named]) -> Iterator[Segment]:
        for name, tensor, place in named:
            if place is None:
                yield Segment(f"model/{name}", tuple(tensor.shape), 0, self._own(tensor))
                continue
            part = self._parts[place.bucket]
            held = part.visible if part.is_apart else OwnedPart(self._buckets[place.bucket].weights, 0)
            elements = held.within(place)
            if elements.start < elements.stop or not tensor.numel():
                start = elements.start - place.start
                yield Segment(f"model/{name}", tuple(tensor.shape), start, held.of(elements), order=place.order)

    def _of_step(self, step: OptimizerStep) -> Iterator[Segment]:
        for (index, kind), shape, start, state in step.state():
            yield state_segment(f"optimizer/{self._names[index]}/{kind}", shape, start, state, self._places[index])

    def named_tensors(self) -> list[tuple[str, torch.Tensor]]:
        """Parameters and persistent buffers, each with its first name."""
        first = {tensor: name for name, tensor in reversed([*persistent_tensors(self.model)])}
        return [(name, tensor) for tensor, name in reversed(first.items())]

    def tensors(self, *, with_untrained: bool) -> Iterator[Segment]:
        """The "model/..." of `segments`, for `named_tensors`."""
        named = ((name, tensor, self._place_of.get(tensor)) for name, tensor in self.named_tensors())
        return self._segments_of(entry for entry in named if with_untrained or entry[2])

    @torch.no_grad()
    def assign(self, values: Mapping[str, torch.Tensor]) -> None:
        """Set some of `named_tensors`. All ranks."""
        for name, tensor in self.named_tensors():
            if name in values and (place := self._place_of.get(tensor)):
                self._load_weights(GivenState({name: on_host(values[name])}), name, place)
            elif name in values:
                tensor.copy_(self._own(tensor).copy_(values[name]))
        self._loaded()

    def master(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """The float32 values of a 16-bit tensor, with the changes of the loop; None unless this rank has all."""
        place = self._place_of.get(tensor)
        if place is None:
            return own if (own := self._own(tensor)) is not tensor else None
        part, elements = self._parts[place.bucket].visible, slice(place.start, place.stop)
        if part.within(place) != elements or not self._has_all_weights or not self._parts_are_whole:
            return None
        if tensor not in self._masters:
            self._masters[tensor] = in_own_storage(place.shaped(part.of(elements)))
        take_over_changes(self._masters[tensor], tensor.detach())
        return self._masters[tensor]

    @property
    def _parts_are_whole(self) -> bool:
        return not any(isinstance(step, PieceStep) and step.is_sharded for step in self._steps)

    @torch.no_grad()
    def set_master(self, tensor: torch.Tensor, values: torch.Tensor) -> None:
        """Set this rank's float32 values of a 16-bit tensor, which is about to get the same, rounded."""
        if place := self._place_of.get(tensor):
            part = self._parts[place.bucket].visible
            own = part.within(place)
            part.of(own).copy_(place.flattened(values)[own.start - place.start : own.stop - place.start])
        elif (master := self._own(tensor)) is not tensor:
            master.copy_(values)

    def has_own_memory(self, number: int) -> bool:
        """Whether the state of this optimizer is moved to flat arrays."""
        return isinstance(self._steps[number], PieceStep)

    def divided(self, number: int) -> Iterable[Segment]:
        """This rank's part of the state of an optimizer that does not show it. All ranks."""
        step = self._steps[number]
        return self._of_step(step) if isinstance(step, PieceStep) and step.is_sharded else ()

    def divided_python_state(self, number: int) -> dict[tuple[str, str], object]:
        """What `divided` leaves out because it is no tensor, by the names of the parameter and of the state."""
        step = self._steps[number]
        if not isinstance(step, CustomPieceStep):
            return {}
        return {(self._names[index], kind): value for (index, kind), value in step.python_state().items()}

    @contextmanager
    def updating(self, number: int) -> Iterator[None]:
        """Context in which an optimizer has the weights and the state that it has in a step. All ranks."""
        self._steps[number].begin_without_gradients()
        try:
            yield
        finally:
            self._steps[number].end(False)

    def take_over(self, number: int) -> None:
        """Continue with the state that was put into an optimizer. All ranks."""
        if isinstance(step := self._steps[number], PieceStep):
            step.take_over()

    def weights(self) -> Iterator[Segment]:
        """Numbers of bfloat16, which NumPy lacks, are returned as their bits."""
        return (weights_on_host(segment, dtype) for segment, dtype in self.stored_weights())

    def stored_weights(self) -> Iterator[tuple[Segment, torch.dtype]]:
        """The elements of `weights` without a copy, each with the dtype in which the model uses them."""
        for name, parameter in self.model.named_parameters():
            place, shape = self._place_of.get(parameter), tuple(parameter.shape)
            if place is None:
                yield Segment(name, shape, 0, parameter.detach()), parameter.dtype
                continue
            weights = self._buckets[place.bucket].weights
            part = OwnedPart(weights, 0) if self._has_all_weights else self._parts[place.bucket]
            elements = part.within(place)
            if elements.start < elements.stop or not parameter.numel():
                start = elements.start - place.start
                yield Segment(name, shape, start, part.of(elements), order=place.order), weights.dtype

    def gathered_weights(self, rank: int) -> Iterator[tuple[str, np.ndarray]]:
        """On rank 0, the `weights` of parameters that gather themselves, sorted by name. All ranks."""
        parameters = dict(self.model.named_parameters())
        for name in sorted(parameters):
            whole = parameters[name].detach().clone()
            if rank == 0:
                yield name, _bits(whole)
            del whole  # before the next one is gathered

    @torch.no_grad()
    def load(self, source: StateSource) -> None:
        """Writes weights into the existing tensors."""
        expected = {}
        for name, tensor, place in self._named():
            kept = self._own(tensor) if place is None else self._parts[place.bucket].weights
            expected[name] = tuple(tensor.shape), dtypes_of(kept)
        check_model(source, expected)
        loaded: set[int] = set()  # older checkpoints had parts with other names of tied weights
        for name, tensor, place in self._named():
            if id(tensor) in loaded:
                continue
            loaded.add(id(tensor))
            if place is None:
                own = self._own(tensor)
                values = from_host(source.read(f"model/{name}"), own)
                is_frozen_weight = own is tensor and type(own) is torch.nn.Parameter and own.dtype == values.dtype
                if is_frozen_weight and own.is_cpu and own.equal(values):
                    continue  # a write would end its sharing on the node
                own.copy_(values)
                tensor.copy_(own)
            else:
                self._load_weights(source, f"model/{name}", place)
        of_optimizers = {name for name in source.arrays if name.startswith("optimizer/")}
        found = find_state(source, self._names)
        if unknown := of_optimizers - {*found.values()}:
            raise CheckpointMismatchError(f"the checkpoint contains {min(unknown)}, which this job does not have")
        if found:
            for step in self._steps:
                step.load(source, found)
        self._loaded()

    def _load_weights(self, source: StateSource, name: str, place: ParameterPlace) -> None:
        """Read this rank's share of the weights that the model uses, which includes those that it updates."""
        part, weights = self._parts[place.bucket], self._buckets[place.bucket].weights
        share = self._loaded_part(weights)
        target = OwnedPart(weights[share], share.start) if self._has_all_weights else part
        elements = target.within(place)
        wanted = slice(elements.start - place.start, elements.stop - place.start)
        values = read_into(target.of(elements), partial(read_elements, source, name, [wanted], place.order))
        if part.is_apart and target is not part:
            read, own = OwnedPart(from_host(values, part.weights), elements.start), part.within(place)
            part.of(own).copy_(read.of(own))

    def _named(self, *, skips_objects: bool = True) -> Iterator[Named]:
        """The tensors of state_dict(), tied weights with each of their names."""
        for name, tensor in self.model.state_dict(keep_vars=True).items():
            if torch.is_tensor(tensor):
                yield name, tensor, self._place_of.get(tensor)
            elif not skips_objects:
                raise CheckpointError(
                    f"{name} is a {type(tensor).__name__}, but checkpoints hold only tensors: use a buffer"
                )


def weights_on_host(segment: Segment, dtype: torch.dtype) -> Segment:
    """Convert a result of `stored_weights` to one of `weights`."""
    return replace(segment, values=_bits(segment.values.to(dtype)))


def _bits(tensor: torch.Tensor) -> np.ndarray:
    tensor = tensor.detach().cpu()
    return (tensor.view(torch.uint16) if tensor.dtype == torch.bfloat16 else tensor).numpy()
