"""`GradientPart`: a `p.grad` that computes like the whole gradient, although each rank has only a piece of its mean.

    operation                        each rank                                  communication
    of each element: mul_, abs       computes its piece                         none
    of all elements: norm, max       reduces its piece                          one number for each rank
    any other: clone, p.grad[0], @   computes with the whole, keeps its piece   the whole gradient of this parameter

The first operation after a backward pass averages the gradients. `torch_typed_gradients.py` decides when.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf, prod
from typing import Any, Protocol

import torch

from hpctrain.arrays.parts import among_zeros, take_part
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts, held_shape
from hpctrain.parallel.adapters.torch_parameters import take_over_changes
from hpctrain.torch_support import internals
from hpctrain.torch_support.operations import ARITHMETIC, COMPARISONS, CONVERSIONS, unroll_foreach
from hpctrain.torch_support.torch_part import TensorPart, name_of
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

Function = Callable[..., Any]

_OF_EACH_ELEMENT = ARITHMETIC.union(
    COMPARISONS, {"absolute", "and", "divide", "invert", "multiply", "or", "rdiv", "reciprocal", "true_divide"}
)
_RESHAPING = frozenset({"flatten", "ravel", "reshape", "squeeze", "unsqueeze", "view"})
_NORMS = frozenset({"norm", "linalg_norm", "linalg_vector_norm", "_foreach_norm"})
# the result for no elements, and how the results of ranks are combined
_REDUCTIONS: Mapping[str, tuple[float, Function]] = {
    "sum": (0.0, torch.sum),
    "mean": (0.0, torch.sum),
    "count_nonzero": (0.0, torch.sum),
    "max": (-inf, torch.amax),
    "amax": (-inf, torch.amax),
    "min": (inf, torch.amin),
    "amin": (inf, torch.amin),
    "any": (0.0, torch.amax),
    "all": (1.0, torch.amin),
}
_OF_MEMORY = frozenset({"data_ptr", "dtype", "is_contiguous", "stride", "untyped_storage"})
_BITS = {1: torch.int8, 2: torch.int8, 4: torch.int32, 8: torch.int64, 16: torch.int64}  # NCCL has no int16


@dataclass(frozen=True, eq=False)
class GradientLayout:
    """Which elements of a parameter's gradient this rank has.

    Attributes:
        name, shape: of the whole parameter.
        dtype: that `p.grad` shows.
        blank: what torch's C++ code sees instead of the values: NaN in a single element, expanded.
        no_elements: 1-D, empty, with the dtype in which pieces are stored.
        parts: of the parameter on this rank; empty if it is not split.
        elements: of that part, flattened, which this rank updates; empty if another stage has the parameter.
        bucket, start: their position in this rank's means.
        is_counted: whether sums include them here, and not on another rank that has the same.
        order: in which its dims are flattened; see `ParameterPlace`.
    """

    name: str
    shape: torch.Size
    dtype: torch.dtype
    blank: torch.Tensor
    no_elements: torch.Tensor
    parts: Parts
    elements: slice
    bucket: int
    start: int
    is_counted: bool
    order: tuple[int, ...]

    def in_order(self, held: torch.Tensor) -> torch.Tensor:
        """A view of this rank's part, with its dims in `order`."""
        return held.permute(self.order) if self.order else held

    def in_means(self, means: Sequence[torch.Tensor]) -> torch.Tensor:
        """This rank's piece, in place: 1-D."""
        length = self.elements.stop - self.elements.start
        return means[self.bucket][self.start : self.start + length] if length else self.no_elements

    def piece_of(self, whole: torch.Tensor) -> torch.Tensor:
        """This rank's piece of a tensor with the elements of the whole parameter: 1-D."""
        whole = whole.reshape(self.shape)
        return self.in_order(take_part(whole, self.parts) if self.parts else whole).reshape(-1)[self.elements]

    def gather(self, piece: torch.Tensor, ranks: Group) -> torch.Tensor:
        """The whole tensor; its bits are summed as integers, so the result is exact. All ranks."""
        whole = piece.new_zeros(held_shape(self.parts) if self.parts else self.shape)
        if self.is_counted:
            stored = self.in_order(whole).contiguous()
            stored.view(-1)[self.elements] = piece
            self.in_order(whole).copy_(stored)  # nothing to do in C order
        whole = among_zeros(whole, self.parts) if self.parts else whole
        ranks.all_reduce(whole.view(-1).view(_BITS[whole.itemsize]))
        return whole


class GradientRanks(Protocol):
    """The ranks that together have the gradients of a model."""

    def average(self) -> None:
        """Give all `GradientValues` their means, unless they have them. Raises ModelError if they cannot be read."""

    def meet(self, action: str) -> Group:
        """These ranks, after `average`. Raises ModelError unless all have come for the same `action`."""


class GradientValues:
    """The values of a gradient, or of a result with one element for each of its elements.

    Attributes:
        means: of all buckets on this rank, which contain the piece; None before the average.
        own: the piece, if it is not there.
        whole: all elements instead of the piece, while the loop may have views of them.
        is_zero: whether the piece is 0, whatever is stored.
    """

    def __init__(
        self, layout: GradientLayout, ranks: weakref.ref[GradientRanks], own: torch.Tensor | None = None
    ) -> None:
        """`ranks` is a weak reference, because the garbage collector does not follow `p.grad`."""
        self.layout, self.ranks, self.own = layout, ranks, own
        self.means: Sequence[torch.Tensor] | None = None
        self.whole: torch.Tensor | None = None
        self.is_zero = False

    @property
    def piece(self) -> torch.Tensor:
        """This rank's elements, in place: 1-D. After the average."""
        if self.own is None and self.means is None:
            raise ModelError(
                f'this gradient of "{self.layout.name}" has no values, because backward() is running, has raised an '
                "exception, or the model was closed: keep p.grad.clone() instead of p.grad"
            )
        piece = self.layout.in_means(self.means or ()) if self.own is None else self.own
        if self.is_zero:
            piece.zero_()
            self.is_zero = False
        return piece

    def release_whole(self) -> None:
        """Keep only the piece, with the changes that were made to the whole."""
        if self.whole is not None:
            piece, changed = self.piece, self.layout.piece_of(self.whole)
            if changed.dtype == piece.dtype:
                piece.copy_(changed)
            else:
                take_over_changes(piece, changed)
            self.whole = None


class GradientPart(TensorPart):
    """See the top of this file.

    Attributes:
        source: its values.
    """

    precedence = 200  # other kinds of parts get the whole gradient
    source: GradientValues
    _shape: torch.Size
    _dtype: torch.dtype

    @classmethod
    def of(
        cls, source: GradientValues, shape: torch.Size | None = None, dtype: torch.dtype | None = None
    ) -> GradientPart:
        """A tensor with these values, in the order of their elements; by default it looks like the gradient."""
        layout = source.layout
        made: GradientPart = torch.Tensor._make_subclass(cls, layout.blank)
        made.source, made._shape, made._dtype = source, layout.shape if shape is None else shape, dtype or layout.dtype
        return made

    def refusal(self, operation: str) -> str:
        """For the few operations that need its memory."""
        return (
            f'{operation} needs the memory of the gradient of "{self.source.layout.name}", but each rank has only a '
            "part of it: use p.grad.clone(), on all ranks"
        )

    def describe(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Those of the whole gradient."""
        name = name_of(func)
        if name == "__hash__":
            return id(self)
        if name in _OF_MEMORY and internals.compile_context():  # torch.compile copies the layout of each `p.grad`
            return super().describe(func, args, kwargs)
        if name == "dtype":
            return self._dtype
        if name in ("data_ptr", "untyped_storage"):
            self.refuse(name)
        if name.startswith("is_") and name not in ("is_contiguous", "is_floating_point", "is_complex"):
            return super().describe(func, args, kwargs)
        if name in ("device", "get_device", "grad", "grad_fn", "requires_grad", "requires_grad_", "requires_grad="):
            return super().describe(func, args, kwargs)
        return func(self._meta(), *args[1:], **kwargs)

    def _meta(self) -> torch.Tensor:
        return torch.empty(self._shape, dtype=self._dtype, device="meta")

    def compute(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Everything; all ranks, with the same operations on the same gradients."""
        name = name_of(func)
        if args and args[0] is self and (result := self._without_values(name, func, args, kwargs)) is not None:
            return result
        if name == "_foreach_zero_":
            for gradient in args[0]:
                gradient.zero_()
            return args[0]
        operands = [*tensors_in([args, kwargs])]
        parts = [operand for operand in operands if isinstance(operand, GradientPart)]
        for ranks in {part.source.ranks for part in parts}:
            _alive(ranks).average()
        if name == "_amp_foreach_non_finite_check_and_unscale_":
            return self._unscale(func, *args)
        in_pieces = [part for part in parts if part.source.whole is None]
        if name == "_foreach_norm" and 0 < len(in_pieces) < len(operands):
            norms = dict(zip(in_pieces, func(in_pieces, *args[1:], **kwargs), strict=True))
            return tuple(norms[x] if x in norms else func([x], *args[1:], **kwargs)[0] for x in args[0])
        if len(in_pieces) == len(parts) and "out" not in kwargs:
            is_reduction = (name in _NORMS or name in _REDUCTIONS) and len(parts) == len(operands)
            if is_reduction and (result := _reduce(name, func, args, kwargs)) is not None:
                return result
            if _changes_all_alike(name, args, kwargs):
                if pieces := [piece for part in parts if len(piece := part.source.piece)]:
                    func(pieces, *args[1:])
                return args[0]
            is_elementwise = name.strip("_") in _OF_EACH_ELEMENT or name in CONVERSIONS
            if is_elementwise and self._are_aligned(name, func, args, kwargs, operands):
                return self._of_each_element(name, func, args, kwargs)
        is_listed = name.startswith("_foreach_") and isinstance(args[0], list | tuple)
        if is_listed and (len(args[0]) > 1 or _method_of(name, args)):
            # Only one gradient at a time is whole, and none for functions of each element.
            return unroll_foreach(func, args, kwargs, _method_of(name, args))
        return _with_wholes(name, func, args, kwargs, parts)

    def _without_values(self, name: str, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The result of an operation for which gradients need not be averaged, such as zero_grad(); else None."""
        source = self.source
        if name in ("detach_", "contiguous") or (name in CONVERSIONS and self._converted(func, args, kwargs) is None):
            return self
        if name == "data=":  # as `model.to(device)` does
            return self if getattr(args[1], "source", None) is source else self.copy_(args[1].detach())
        if name.endswith("_like") or name.startswith("new_"):
            return func(torch.empty(self._shape, dtype=self._dtype, device=self.device), *args[1:], **kwargs)
        if name in ("data", "detach"):
            return self.of(source, self._shape, self._dtype)
        if name in _RESHAPING and (meta := func(self._meta(), *args[1:], **kwargs)).dtype == self._dtype:
            return self.of(source, meta.shape, self._dtype)
        if name == "zero_" and source.whole is None:
            source.is_zero = True
            return self
        return None

    def _converted(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> torch.Tensor | None:
        """An empty tensor like the result of `to()`; None if this is the tensor itself."""
        given = each_tensor(args, lambda tensor: torch.empty(0, dtype=tensor.dtype, device=tensor.device))
        result: torch.Tensor = func(*given, **kwargs)
        return None if result is given[0] else result

    def _are_aligned(
        self, name: str, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any], operands: list[torch.Tensor]
    ) -> bool:
        """Whether each element of the result needs only the same element of this gradient, and of whole tensors."""
        if name in CONVERSIONS:
            like = self._converted(func, args, kwargs) if len(operands) == 1 else None
            return like is not None and like.device == self.device
        if _is_in_place(name) and not isinstance(operands[0], GradientPart):
            return False
        layout, shape = self.source.layout, self._shape
        for operand in operands:
            if isinstance(operand, GradientPart):
                if operand.source.layout is not layout or operand._shape != shape:
                    return False
            elif type(operand) is not torch.Tensor or operand.requires_grad or not _expands(operand.shape, shape):
                return False
        return True

    def _of_each_element(self, name: str, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        layout = self.source.layout

        def piece_of(operand: torch.Tensor) -> torch.Tensor:
            if isinstance(operand, GradientPart):
                return operand.source.piece
            return layout.piece_of(operand.expand(self._shape)) if operand.dim() else operand

        given, options = each_tensor((args, kwargs), piece_of)
        result = func(*given, **options)
        if _is_in_place(name):
            return args[0]
        piece = self.source.piece
        dtype = self._dtype if result.dtype == piece.dtype and name not in CONVERSIONS else result.dtype
        is_same = result.untyped_storage().data_ptr() == piece.untyped_storage().data_ptr()  # 16 bits as float32
        return self.of(
            GradientValues(layout, self.source.ranks, result.clone() if is_same else result), self._shape, dtype
        )

    def _unscale(self, func: Function, gradients: Sequence[Any], found: torch.Tensor, factor: torch.Tensor) -> None:
        """For GradScaler: an overflow on any rank is found on all."""
        ranks = _alive(self.source.ranks).meet("unscales gradients")
        by_dtype: dict[torch.dtype, list[torch.Tensor]] = {}
        for gradient in gradients:
            source = gradient.source if isinstance(gradient, GradientPart) else None
            values = gradient if source is None else source.piece if source.whole is None else source.whole
            if values.numel():
                by_dtype.setdefault(values.dtype, []).append(values)
        for tensors in by_dtype.values():
            func(tensors, found, factor)
        ranks.all_reduce(found, "max")


def _alive(ranks: weakref.ref[GradientRanks]) -> GradientRanks:
    if (found := ranks()) is None:
        raise ModelError(
            "this gradient is of a model that was closed or deleted: keep p.grad.clone() instead of p.grad"
        )
    return found


def _is_in_place(name: str) -> bool:
    return name.endswith("_") and not name.endswith("__")


def _changes_all_alike(name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bool:
    """Whether it changes each element of a list of gradients by single numbers, as clipping does."""
    if kwargs or not (name.startswith("_foreach_") and _is_in_place(name) and _method_of(name, args)):
        return False
    are_numbers = all(type(number) in (int, float, torch.Tensor) for number in args[1:])
    return are_numbers and all(isinstance(gradient, GradientPart) for gradient in args[0])


def _expands(shape: torch.Size, whole: torch.Size) -> bool:
    return len(shape) <= len(whole) and all(n in (1, full) for n, full in zip(shape[::-1], whole[::-1], strict=False))


def _meet(name: str, parts: Sequence[GradientPart]) -> Group:
    names = [part.source.layout.name for part in parts]
    return _alive(parts[0].source.ranks).meet(f'computes {name}() of the gradient of "{", ".join(names)}"')


def _reduce(name: str, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """A norm, sum or the like of all elements, for one gradient or a list; None for other arguments."""
    options = {key: value for key, value in kwargs.items() if value is not None and value is not False}
    parts: list[GradientPart] = [*tensors_in(args[:1])]  # type: ignore[list-item]
    others, dtype = [*args[1:]], options.pop("dtype", None)
    if not parts or any(part.source.ranks is not parts[0].source.ranks or part._dtype.is_complex for part in parts):
        return None
    if name in _NORMS:
        others += [options.pop(key) for key in ("p", "ord") if key in options]
        order = others.pop() if len(others) == 1 else "fro"
        is_of_matrix = name == "linalg_norm" and order != "fro" and len(parts[0]._shape) != 1
        order = 2 if order == "fro" else order
        if is_of_matrix or not isinstance(order, int | float) or order <= 0:
            return None
    if others or options:
        return None
    pieces = [part.source.piece if part.source.layout.is_counted else part.source.piece[:0] for part in parts]
    zeros = {kind: pieces[0].new_zeros(1, dtype=kind) for kind in {piece.dtype for piece in pieces}}
    filled, asked = [piece if len(piece) else zeros[piece.dtype] for piece in pieces], {"dtype": dtype} if dtype else {}
    combine: Function
    if name in _NORMS:
        combine, own = (
            partial(torch.linalg.vector_norm, ord=order),
            internals.foreach_norm(filled, float(order), **asked),
        )
        numbers = torch.stack(own).double()
    else:
        (piece,), (nothing, combine) = pieces, _REDUCTIONS[name]
        own = ((torch.sum if name == "mean" else func)(filled[0], **asked),)
        numbers = own[0].double()[None] if len(piece) else piece.new_full((1,), nothing, dtype=torch.float64)
    totals = combine(_meet(name, parts).all_gather(numbers[None]), dim=0)
    if name == "mean":
        totals /= prod(parts[0]._shape)
    rounded = {kind: totals.to(kind) for kind in {number.dtype for number in own}}
    results = [rounded[number.dtype][index] for index, number in enumerate(own)]
    return tuple(results) if name == "_foreach_norm" else results[0]


def _method_of(name: str, args: tuple[Any, ...]) -> Function | None:
    """For a function of each element of lists of tensors, the method of a single tensor with the same arguments."""
    operation = name.removeprefix("_foreach_")
    if operation.strip("_") not in _OF_EACH_ELEMENT or operation.startswith("addc"):
        return None
    return None if any(getattr(given, "ndim", 0) for given in args) else getattr(torch.Tensor, operation, None)


def _with_wholes(
    name: str, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any], parts: Sequence[GradientPart]
) -> Any:
    """Any function. A gradient stays whole until the next pass or step only if the result is a view of it."""
    gathered: list[tuple[GradientValues, torch.UntypedStorage, int]] = []
    for part in parts:
        if (source := part.source).whole is None:
            # A copy, because ranks must count its uses alike, and a transport lets go of its arrays at any time.
            source.whole = source.layout.gather(source.piece, _meet(name, [part])).to(part._dtype, copy=True)
            storage = source.whole.untyped_storage()
            gathered.append((source, storage, internals.storage_use_count(storage._cdata)))
    try:
        return _call_with_wholes(name, func, args, kwargs, gathered)
    except BaseException:
        for source, *_ in gathered:
            source.release_whole()
        raise


def _call_with_wholes(
    name: str,
    func: Function,
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    gathered: Sequence[tuple[GradientValues, torch.UntypedStorage, int]],
) -> Any:
    def whole_of(tensor: torch.Tensor) -> torch.Tensor:
        if not isinstance(tensor, GradientPart):
            return tensor
        assert tensor.source.whole is not None
        return tensor.source.whole.view(tensor._shape)

    if name in ("__deepcopy__", "__reduce_ex__"):
        result = func(whole_of(args[0]).clone(), *args[1:])
    else:
        given, options = each_tensor((args, kwargs), whole_of)
        result = func(*given, **options)
        target, seen = (kwargs["out"], options["out"]) if "out" in kwargs else (args[0], given[0]) if args else ((), ())
        if isinstance(target, GradientPart) and result is seen:
            if seen.shape != target._shape or not seen.is_set_to(whole_of(target)):
                target.refuse(name)
            result = target
        del given, options, seen
    for source, storage, num_uses in gathered:
        if internals.storage_use_count(storage._cdata) == num_uses:
            source.release_whole()
    return result
