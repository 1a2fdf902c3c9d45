"""Torch functions for images of which each rank has some rows.

This includes volumes, signals and sequences: their rows are slices and positions.

The user's module is not changed. While it computes, a `TorchFunctionMode` intercepts its calls
(`torch.nn.functional.conv2d`, methods of tensors). It knows which tensors contain rows of images, and which rows each
rank has.

    convolution, pool, upsampling      gets the neighbouring rows that its kernels need
    norm, mean                         sums over the ranks
    shape, size                        are those of whole images
    those listed in `torch_local`      compute each row independently, such as an activation function
    anything else                      gets all rows on every rank, and computes like one process: `torch_gathered`

So the code of the module sees whole images. Tensors that it makes itself, such as a mask or numbers of positions, are
whole on each rank, which takes its rows of them where they meet those of images.

The loss of a rank is scaled by the number of ranks, so that the mean of all gradients of a weight is that of one
process. Thus in a backward pass rows have that multiple of their gradient, and a whole tensor has a term, whose mean
over the ranks is its gradient. `RowsMode.scaled` and `unscaled` convert between the two scales.

All ranks know the rows of all others, so they raise the same errors, and only send what is needed.

Replacing layers would miss the functions that `forward` calls, and DTensor has halos only for some convolutions.
Dividing columns too would shorten borders only from 16 ranks on, and give a rank up to eight neighbours.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import product
from types import GetSetDescriptorType
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from hpctrain.errors import ModelError
from hpctrain.layout.slabs import slabs
from hpctrain.model_parallel.domain.torch_gathered import GatheredCall, current_copies, detached_versions, mark_detached
from hpctrain.model_parallel.domain.torch_rows import NeedsAllRows, Rows, inside_transform, rows_of
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_part import name_of
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_MODULES = torch, torch.Tensor, functional, torch.special, torch.linalg, torch.fft
_NUMPY_KEYWORDS = {"axis": "dim", "keepdims": "keepdim", "x": "input", "a": "input", "x1": "input", "x2": "other"}
_WATCHING = torch.Tensor.register_hook, torch.Tensor.retain_grad  # their handlers also get whole activations

Handler = Callable[..., Any]
"""Called with the mode, the function of torch that it replaces, the rows of its input, and its arguments.

For a call that it cannot compute by rows, it raises NeedsAllRows before it changes anything.
"""


def takes_any_rows(handler: Handler) -> Handler:
    """Decorate a handler of which any argument may have rows. Other handlers get rows only in their first one."""
    vars(handler)["takes_any_rows"] = True
    return handler


def spellings(names: str, handler: Handler) -> dict[Any, Handler]:
    """Return the handler for each function, method and property of torch that has one of these names."""
    handlers = {}
    for name, module in product(names.split(), _MODULES):
        func = getattr(module, name, None)
        if isinstance(func, GetSetDescriptorType):
            handlers[func.__get__] = handlers[func.__set__] = handler
        elif callable(func):
            handlers[func] = handler
    return handlers


class RowsMode(TorchFunctionMode):
    """Inside, functions of tensors passed to `mark` compute rows of images. All ranks of the axis.

    Attributes:
        uneven: strides for which the rows of this rank end between two rows of the result.
        gathered: the name of each call that has gathered an activation, because no handler could avoid it.
        has_copies: whether a copy stands for a view; see `torch_gathered`.
        num_hooks: those from `register_hook` that communicate, so that every rank must have them.
        calls_hooks: whether the backward pass calls these.
        with_hooks: calls a part of the pass again, and shows the user's hooks what they saw the first time.
    """

    def __init__(self, axis: DomainAxis, handlers: Mapping[Any, Handler]) -> None:
        """`handlers`: by the function of torch, for all functions that need not gather."""
        super().__init__()
        self.axis, self._handlers = axis, handlers
        self.uneven: set[int] = set()
        self.gathered: list[str] = []
        self.has_copies = False
        self.num_hooks, self.calls_hooks = 0, True
        self.with_hooks: Callable[[RowsMode, Callable[[], Any]], Any] = lambda _, forward: forward()
        self._function: Any = None

    def mark(self, x: torch.Tensor, rows: Rows) -> torch.Tensor:
        """The same tensor, marked as having these rows."""
        x._rows = rows  # type: ignore[attr-defined]
        if internals.is_wrapped(x):  # a transform returns the tensor inside
            self.mark(inside_transform(x, rows), rows)
        return x

    def own(self, rows: Rows) -> range:
        """The rows of this rank."""
        return rows.ranges[self.axis.rank]

    @eager
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch instead of `func`."""
        kwargs = kwargs or {}
        if func is torch.autograd.grad:
            self._function = func
            return self._differentiate(*args, **kwargs)
        if func in _WATCHING and func in self._handlers and not rows_of(args[0]) and not args[0].is_leaf:
            return self._handlers[func](self, func, None, *args, **kwargs)
        tensors = [*tensors_in((args, kwargs))]
        copies = current_copies(tensors) if self.has_copies else ()
        versions = detached_versions(tensors) if self.has_copies else ()
        all_rows = [*filter(None, map(rows_of, tensors))]
        results = self._compute(func, all_rows, args, kwargs) if all_rows else func(*args, **kwargs)
        for copy, link in copies:
            link.write_back(copy)
        if copies or versions:
            mark_detached(func, results)
        if versions and versions != detached_versions(tensors):
            raise ModelError(
                f"with domain=..., {name_of(func)} cannot change selected rows or positions through .data or detach(): "
                "select them afterwards, as in x.data[..., 0, :]"
            )
        return results

    def _compute(self, func: Any, all_rows: Sequence[Rows], args: Any, kwargs: Any) -> Any:
        self._function = func
        if func in self._handlers and kwargs.get("out") is None:
            try:
                return self._handle(func, all_rows, args, kwargs)
            except (NeedsAllRows, TypeError):  # a TypeError is a spelling that the handler lacks, or is raised again
                pass
        call = GatheredCall(self, name_of(func), args, kwargs)
        return call.finish(func(*call.args, **call.kwargs))

    def _handle(self, func: Any, all_rows: Sequence[Rows], args: Any, kwargs: Any) -> Any:
        handler = self._handlers[func]
        kwargs = {_NUMPY_KEYWORDS.get(name, name): value for name, value in kwargs.items()}
        if not args:
            args = [kwargs.pop(name) for name in ("condition", "input", "tensors", "query") if name in kwargs]
        first_rows = rows_of(args[0]) if args else None
        if not hasattr(handler, "takes_any_rows") and (len(all_rows) > 1 or not first_rows):
            raise NeedsAllRows
        return handler(self, func, first_rows or all_rows[0], *args, **kwargs)

    def aligned(self, rows: Rows | None, x: torch.Tensor) -> torch.Tensor:
        """Return these rows of another argument of the current function; for None, all of its rows."""
        if rows_of(x) not in (None, rows):
            self.note_gather(name_of(self._function), x)
            x = self.complete(x)
        part = self.own_part(rows, x) if rows else x
        return part.clone() if part is not x and x.is_contiguous() else part  # a saved view would keep all rows alive

    def note_gather(self, name: str, x: torch.Tensor) -> None:
        """Add a call to `gathered`, unless it only reads tokens or masks, which are small."""
        if x.is_floating_point() or x.is_complex():
            self.gathered.append(name)

    def memory_order(self, x: torch.Tensor) -> list[int]:
        """Return the dims from the outermost in memory to the innermost. torch draws random numbers in this order."""
        strides, rows = x.stride(), rows_of(x)
        lengths = [*map(len, rows.ranges)] if rows else []
        if 1 in lengths:  # the stride of a single row is arbitrary, so the rank with the most rows decides
            strides = self.axis.sum(np.array(strides) * (self.axis.rank == lengths.index(max(lengths))))
        return sorted(range(x.dim()), key=lambda dim: -strides[dim] if all(strides) else 0)

    def divide(self, whole: torch.Tensor, dim: int) -> torch.Tensor:
        """Return a copy of an even share of the rows in `dim`, from the end. Too few rows stay whole."""
        if whole.shape[dim] < self.axis.size:
            return whole
        rows = Rows(tuple(slabs(whole.shape[dim], self.axis.size, 1)), dim)
        return self.mark(self.own_part(rows, whole).clone(), rows)

    def _differentiate(
        self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor], grad_outputs: Any = None, **options: Any
    ) -> tuple[torch.Tensor | None, ...]:
        """`torch.autograd.grad` inside the module, as for forces. It scales gradients as training does."""
        given = grad_outputs if isinstance(grad_outputs, Sequence) else [grad_outputs] * len(outputs)
        begun = []
        for output, gradient in zip(outputs, given, strict=True):
            rows = rows_of(output)
            if gradient is None and output.numel() == 1:
                gradient = torch.ones_like(output)
            if gradient is not None:
                gradient = self.scaled(self.aligned(rows, gradient)) if rows else self.complete(gradient)
            begun.append(gradient)
        results: list[torch.Tensor | None] = []
        for x, own in zip(inputs, torch.autograd.grad(outputs, inputs, begun, **options), strict=True):
            if own is None:
                results.append(None)
            elif rows := rows_of(x):
                results.append(self.mark(self.unscaled(own), rows))
            else:
                results.append(self.add_up(self.unscaled(own)))
        return tuple(results)

    def own_part(self, rows: Rows, other: torch.Tensor) -> torch.Tensor:
        """This rank's part of a tensor as high as complete images, such as vectors of positions."""
        own = self.own(rows)
        if rows_of(other) or other.dim() < -rows.dim or other.shape[rows.dim] != rows.merged * rows.height:
            return other
        apart: torch.Tensor = other.unflatten(rows.dim, (rows.merged, rows.height))  # type: ignore[no-untyped-call]
        return apart.narrow(rows.dim, own.start, len(own)).flatten(rows.dim - 1, rows.dim)

    def keep(self, results: Any, rows: Rows) -> Any:
        """Mark the result of a function that computes each row independently."""
        for result in tensors_in(results):
            self.mark(result, rows)
        return results

    def take(
        self, x: torch.Tensor, rows: Rows, wanted: Sequence[tuple[int, int]], outside: float | None = 0.0
    ) -> torch.Tensor:
        """Each rank gets the requested rows of the image, some of which may belong to its neighbours.

        Outside the image, numbers are `outside`; None: those of its border.
        """
        rank, height, dim = self.axis.rank, rows.height, rows.dim
        before = [own.start - first for own, (first, _) in zip(rows.ranges[1:], wanted[1:], strict=True)]
        after = [last - own.stop for own, (_, last) in zip(rows.ranges[:-1], wanted[:-1], strict=True)]
        if any(first >= height or last <= 0 for first, last in wanted):
            raise NeedsAllRows
        number, start = max(0, *before, *after), self.own(rows).start
        rows.check_border(number)
        if number:
            x = apply_operator(with_borders(self.axis, number, dim), x)
            start -= number if rank else 0
        first, last = wanted[rank]
        begin = max(first, 0)
        x = x.narrow(dim, begin - start, min(last, height) - begin)
        above, below = max(-first, 0), max(last - height, 0)
        # All ranks must save the same tensors, or a checkpoint would repeat other exchanges on each.
        if not above and not below and (outside is not None or not number):
            return x
        sides = [0, 0] * (-dim - 1) + [above, below]
        if outside is None:
            return functional.pad(x, sides, mode="replicate")
        return functional.pad(x, sides, value=outside)

    def window(
        self, x: torch.Tensor, rows: Rows, size: int, stride: int, above: int, below: int, outside: float = 0.0
    ) -> tuple[torch.Tensor, Rows]:
        """The input rows of a sliding window of `size` rows with `stride` and padding, and its output rows.

        A rank computes the windows whose centre it has.
        """
        made = (rows.height + above + below - size) // stride + 1
        begins = [own.start + above - (size - 1) // 2 for own in rows.ranges[1:]]
        self.uneven |= {stride} if any(its % stride for its in begins) else set()
        results = rows.cut([0, *(max(-(-its // stride), 0) for its in begins)], made)
        wanted = [(its.start * stride - above, (its.stop - 1) * stride - above + size) for its in results.ranges]
        return self.take(x, rows, wanted, outside), results

    def add_up(self, x: torch.Tensor) -> torch.Tensor:
        """The sum over the ranks, on each. All ranks use it, so its gradients are summed too."""
        add_up = partial(_sum_of_copy, self.axis)
        return apply_operator(Operator(add_up, add_up, takes_stacks=True), x)

    def scaled(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a gradient of one process in the scale of this rank's backward pass."""
        return gradient * self.axis.size

    def unscaled(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a gradient of this rank's backward pass in the scale of one process."""
        return gradient / self.axis.size

    def mean_of(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return the gradient that a whole tensor has in one process: the mean of those on all ranks."""
        return self.unscaled(_sum_of_copy(self.axis, gradient))

    def whole(self, x: torch.Tensor, rows: Rows) -> torch.Tensor:
        """All rows, on each rank."""
        apart = x.unflatten(rows.dim, (rows.merged, len(self.own(rows))))  # type: ignore[no-untyped-call]
        gather = Operator(partial(_gather, self.axis, rows), partial(_sum_own_rows, self.axis, rows), takes_stacks=True)
        return apply_operator(gather, apart).flatten(rows.dim - 1, rows.dim)

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        """The same tensor, with all rows if it has those of images."""
        rows = rows_of(x)
        return self.whole(x, rows) if rows else x


def with_borders(axis: DomainAxis, number: int, dim: int) -> Operator:
    """The halo exchange: this rank's rows between a number of rows of each neighbour. `dim` counts from the end."""
    given = axis, number, dim
    return Operator(partial(_join_borders, *given), partial(_return_borders, *given), takes_stacks=True)


def _join_borders(axis: DomainAxis, number: int, dim: int, x: torch.Tensor) -> torch.Tensor:
    first, last = x.narrow(dim, 0, number), x.narrow(dim, x.shape[dim] - number, number)
    before, after = axis.swap(first if axis.rank > 0 else None, last if axis.rank < axis.size - 1 else None)()
    return torch.cat([rows for rows in (before, x, after) if rows is not None], dim)


def _return_borders(axis: DomainAxis, number: int, dim: int, gradient: torch.Tensor) -> torch.Tensor:
    above, below = number * (axis.rank > 0), number * (axis.rank < axis.size - 1)
    of_before, own, of_after = gradient.split_with_sizes([above, gradient.shape[dim] - above - below, below], dim)
    before, after = axis.swap(of_before if above else None, of_after if below else None)()
    own = own.clone()
    if before is not None:
        own.narrow(dim, 0, number).add_(before)
    if after is not None:
        own.narrow(dim, own.shape[dim] - number, number).add_(after)
    return own


def _sum_of_copy(axis: DomainAxis, x: torch.Tensor) -> torch.Tensor:
    return axis.sum(x.clone(memory_format=torch.contiguous_format))  # type: ignore[no-any-return]


def _gather(axis: DomainAxis, rows: Rows, x: torch.Tensor) -> torch.Tensor:
    """All rows, on all ranks."""
    at = x.dim() + rows.dim
    shapes = [torch.Size([*x.shape[:at], len(own), *x.shape[at + 1 :]]) for own in rows.ranges]
    arrays = axis.all_to_all([x.resolve_conj().resolve_neg()] * axis.size, [shape.numel() for shape in shapes])
    return torch.cat([array.reshape(shape) for array, shape in zip(arrays, shapes, strict=True)], at)


def _sum_own_rows(axis: DomainAxis, rows: Rows, gradient: torch.Tensor) -> torch.Tensor:
    """The transpose of `_gather`: all ranks use the rows of this one."""
    parts = gradient.resolve_conj().resolve_neg().split_with_sizes([*map(len, rows.ranges)], rows.dim)
    own = parts[axis.rank]
    arrays = axis.all_to_all(parts, [own.numel()] * axis.size)
    return torch.stack(arrays).sum(0).reshape(own.shape)
