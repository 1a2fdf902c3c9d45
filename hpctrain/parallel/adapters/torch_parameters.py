"""Parameters of a torch module: their positions in buckets, and the parts that a rank updates.

Weights keep `channels_last`, except in divided layers. Checkpoints load in either format, but the state of single
ranks, such as compression errors, only in the same.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from math import prod
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.library import bits_of, dtype_name, library_of
from hpctrain.collectives.broadcast.hierarchical import from_first_node
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_movable_views import MovableViews
from hpctrain.torch_support.tracing.torch_deferred_init import (
    future_dtype,
    is_deferred,
    leave_without_memory,
    materialize,
)

PIECE = 2**17
"""Number of elements: an update passes several times over weights, gradients and state, which then stay in the cache.

On a GPU, where each piece costs launches of kernels, parameters are not cut.
"""

COMPARED_ON_GPU = 2**24  # elements at a time in `take_over_changes`, whose temporaries take 7 bytes for each

Name = tuple[int, str]  # number of a parameter, and name of a state: (3, "exp_avg")
_SIXTEEN_BITS = {torch.float16: "float16", torch.bfloat16: "uint16"}
# states of torch's optimizers with one number for a parameter, not for each element
NUMBERS = {"step", "mu_product", "eta", "mu"}


@dataclass(frozen=True)
class ParameterPlace:
    """Position of a parameter: elements `start` to `stop` of a bucket.

    `order`: its dims in the order of memory, the outermost first: (0, 2, 3, 1) for channels_last; () for C order.
    """

    parameter: torch.nn.Parameter
    bucket: int
    start: int
    stop: int
    order: tuple[int, ...] = ()
    shape: tuple[int, ...] = field(init=False)  # in `consensus` the parameter may have another

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(self.parameter.shape))

    def view(self, bucket: torch.Tensor) -> torch.Tensor:
        """Its elements in a 1-D tensor as long as the bucket, `shaped`."""
        return self.shaped(bucket[self.start : self.stop])

    def shaped(self, elements: torch.Tensor) -> torch.Tensor:
        """A view of all its 1-D `elements`, with the shape and strides of the parameter."""
        if not self.order:
            return elements.view(self.shape)
        stored = elements.view([self.shape[axis] for axis in self.order])
        return stored.permute([self.order.index(axis) for axis in range(len(self.order))])

    def flattened(self, tensor: torch.Tensor) -> torch.Tensor:
        """The inverse of `shaped`; a copy if the tensor has other strides."""
        return (tensor.permute(self.order) if self.order else tensor).reshape(-1)


def initial_bucket(places: Sequence[ParameterPlace], length: int, group: Group, reader: int) -> torch.Tensor:
    """The values that these parameters have on `reader`, which alone draws or reads deferred ones: 1-D. All ranks."""
    _end_deferral(places, is_reader=group.rank == reader)
    whole = torch.zeros(length, dtype=widest_dtype(places), device=places[0].parameter.device)
    if group.rank == reader:
        _copy_into(whole, places)
    group.broadcast(whole, reader)
    return whole


def fill_shared_bucket(places: Sequence[ParameterPlace], shared: torch.Tensor, group: Group, reader: int) -> None:
    """Put the values of `initial_bucket` into the memory of each node, and write each byte once. All ranks.

    `reader` must be on the first node.
    """
    _end_deferral(places, is_reader=group.rank == reader)
    if group.rank == reader:
        _copy_into(shared, places)
    from_first_node(group.nodes, shared.view(torch.uint8).numpy())


def widest_dtype(places: Sequence[ParameterPlace]) -> torch.dtype:
    """Return one that holds the values of all these parameters."""
    return reduce(torch.promote_types, (future_dtype(place.parameter) for place in places))


def _end_deferral(places: Sequence[ParameterPlace], *, is_reader: bool) -> None:
    parameters = [place.parameter for place in places]
    if not is_reader:
        for parameter in parameters:
            leave_without_memory(parameter)
    elif waiting := [*filter(is_deferred, parameters)]:
        materialize(waiting)


def _copy_into(whole: torch.Tensor, places: Sequence[ParameterPlace]) -> None:
    for place in places:
        place.view(whole).copy_(place.parameter.detach())


def channels_last_order(tensor: torch.Tensor) -> tuple[int, ...]:
    """`ParameterPlace.order`. The strides decide: a 1 x 1 kernel is contiguous in both formats, but shows its own."""
    memory_format = {4: torch.channels_last, 5: torch.channels_last_3d}.get(tensor.dim())
    if memory_format is None or not tensor.is_contiguous(memory_format=memory_format):
        return ()
    is_c_order = tensor.stride() == tuple(prod(tensor.shape[axis + 1 :]) for axis in range(tensor.dim()))
    return () if is_c_order else (0, *range(2, tensor.dim()), 1)


@dataclass(frozen=True, eq=False)
class OwnedPart:
    """The part of a bucket that this rank updates: 1-D `weights`, which begin at element `start`.

    Attributes:
        is_apart: the model uses a copy of them, possibly in 16 bits.
        is_watched: changes of that copy are reported, so a step need not look for them.
        of_node: the master weights of the whole bucket, if the node shares them: a view to which this rank may write.
    """

    weights: torch.Tensor
    start: int
    is_apart: bool = False
    is_watched: bool = False
    of_node: torch.Tensor | None = None

    @property
    def visible(self) -> OwnedPart:
        """What this rank can read and change of these weights between steps."""
        return self if self.of_node is None else OwnedPart(self.of_node, 0, is_apart=True)

    def within(self, place: ParameterPlace) -> slice:
        """The elements of the bucket that belong to both; an empty slice if there are none."""
        start = min(max(place.start, self.start), place.stop)
        return slice(start, max(start, min(place.stop, self.start + len(self.weights))))

    def of(self, elements: slice) -> torch.Tensor:
        """The weights of these elements of the bucket."""
        return self.weights[elements.start - self.start : elements.stop - self.start]

    def pieces(self, place: ParameterPlace) -> list[ParameterPiece]:
        """The part of a parameter that is in this part of the bucket."""
        found = self.within(place)
        elements = slice(found.start - place.start, found.stop - place.start)
        return cut_pieces(self.weights, found.start - self.start, [elements])


@dataclass(frozen=True, eq=False)
class ParameterPiece:
    """Elements of a parameter that an optimizer gets instead of the parameter.

    Attributes:
        weights: 1-D.
        start, stop: their position in the part of the bucket that this rank updates.
        elements: their positions in the flattened parameter, consecutive.
    """

    weights: torch.Tensor
    start: int
    stop: int
    elements: Sequence[slice]

    def of(self, value: torch.Tensor) -> torch.Tensor:
        """The same elements of a tensor with the shape of the whole parameter: 1-D."""
        found = [value.reshape(-1)[its] for its in self.elements]
        return found[0] if len(found) == 1 else torch.cat(found)


def cut_pieces(owned: torch.Tensor, start: int, elements: Sequence[slice]) -> list[ParameterPiece]:
    """Cut these `elements` of a parameter, stored in 1-D `owned` from `start` on, into pieces that fit the cache."""
    cuts: list[list[slice]] = []
    room = 0
    for its in elements:
        first = its.start
        while first < its.stop:
            if not room:
                cuts.append([])
                room = PIECE if owned.is_cpu else len(owned)
            last = min(first + room, its.stop)
            cuts[-1].append(slice(first, last))
            first, room = last, room - (last - first)
    pieces = []
    for cut in cuts:
        stop = start + sum(its.stop - its.start for its in cut)
        pieces.append(ParameterPiece(owned[start:stop].detach(), start, stop, cut))
        start = stop
    return pieces


def options_of(optimizer: torch.optim.Optimizer) -> dict[torch.Tensor, Mapping[str, Any]]:
    """The parameter group of each parameter, with its learning rate and other options."""
    return {parameter: group for group in optimizer.param_groups for parameter in group["params"]}


def persistent_tensors(model: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Parameters, and buffers that belong to the state of a module, with each of their names."""
    for path, module in model.named_modules(remove_duplicate=False):
        for name, tensor in (*module._parameters.items(), *module._buffers.items()):
            if tensor is not None and name not in module._non_persistent_buffers_set:
                yield f"{path}.{name}" if path else name, tensor


def dtypes_of(tensor: torch.Tensor) -> tuple[str, ...]:
    """NumPy's name for the dtype of `on_host`, and the names used in older checkpoints."""
    if tensor.dtype in _SIXTEEN_BITS:
        return "float32", _SIXTEEN_BITS[tensor.dtype]
    return (dtype_name(tensor.dtype),)


def from_host(array: np.ndarray, like: torch.Tensor) -> torch.Tensor:
    """A tensor with these values and this shape, with the dtype and on the device of `like`."""
    tensor = torch.from_numpy(array)
    if like.dtype == torch.bfloat16 and tensor.dtype == torch.uint16:  # bits: see `dtypes_of`
        tensor = tensor.view(torch.bfloat16)
    return tensor.to(like)


def read_into(target: torch.Tensor, read: Callable[[np.ndarray | None], np.ndarray]) -> np.ndarray:
    """Give `target` the result of `read`, which is offered its memory as `out`; see `StateSource.read`. Returns it."""
    library = library_of(target)
    out = library.view(target)
    values = read(out)
    if values is out:
        library.mark_changed(target)
    else:
        target.copy_(from_host(values, target))
    return values


@torch.no_grad()
def take_over_changes(own: torch.Tensor, shown: torch.Tensor) -> None:
    """Copy changes that the user has made to `shown` into `own`, of which it was a copy, possibly in 16 bits."""
    length = PIECE if own.is_cpu else COMPARED_ON_GPU
    is_long = own.dim() == 1 and len(own) > length
    for exact, copy in (
        zip(torch.split(own, length), torch.split(shown, length), strict=True) if is_long else [(own, shown)]
    ):
        rounded = exact.to(copy.dtype)
        if not _has_same_bits(rounded, copy):  # writing to a view of the node's memory would copy its pages
            torch.where(copy == rounded, exact, copy.to(exact.dtype), out=exact)


def _has_same_bits(first: torch.Tensor, second: torch.Tensor) -> bool:
    """False unless that is cheap to see. NumPy compares with vector instructions, and torch.equal does not."""
    if not (first.is_cpu and first.itemsize == 2 and type(first) is type(second) is torch.Tensor):
        return False
    return np.array_equal(bits_of(first).numpy(), bits_of(second).numpy())


class ParameterViews:
    """Parameters as views of their buckets: if a loop assigns other memory to one, its values are copied back.

    `p.data = p.data * 0.99` gives a parameter new memory, which other ranks would not see, and which an optimizer of a
    part would not update.
    """

    def __init__(self, names: Sequence[str], places: Sequence[ParameterPlace], buckets: Sequence[torch.Tensor]) -> None:
        """`buckets`: the weights of each bucket, as the model sees them; empty if they are gathered for each use."""
        self._views = [(name, place.parameter, place.parameter.data) for name, place in zip(names, places, strict=True)]
        self._movable = MovableViews()
        if buckets:
            for (_, _, view), place in zip(self._views, places, strict=True):
                self._movable.add(view, place.view(buckets[place.bucket]))

    def restore(self) -> None:
        """Make each parameter that view again, with its current values. Raises ModelError if they do not fit."""
        self._movable.move_back()
        changed = [(name, its, view) for name, its, view in self._views if not its.is_set_to(view)]
        if changed:
            self._copy_back(changed)

    @torch.no_grad()
    def _copy_back(self, changed: Sequence[tuple[str, torch.nn.Parameter, torch.Tensor]]) -> None:
        places = {view.untyped_storage().data_ptr() for _, _, view in changed}
        for _, parameter, _ in changed:
            if parameter.untyped_storage().data_ptr() in places:  # for example if two parameters were swapped
                parameter.data = parameter.data.clone()
        for name, parameter, view in changed:
            if (parameter.shape, parameter.dtype, parameter.device) != (view.shape, view.dtype, view.device):
                raise ModelError(
                    f'the weights "{name}" were {_kind(view)} when distribute() was called, and are '
                    f"{_kind(parameter)} now: change shape, dtype and device before distribute()"
                )
            if channels_last_order(parameter) and not channels_last_order(view):
                warnings.warn(
                    "weights keep the memory format that they had in distribute(): call "
                    "model.to(memory_format=torch.channels_last) before it",
                    stacklevel=2,
                )
            view.copy_(parameter)
            parameter.data = view


def _kind(tensor: torch.Tensor) -> str:
    return f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)} on {tensor.device}"
