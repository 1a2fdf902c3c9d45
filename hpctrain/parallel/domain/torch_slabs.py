"""Torch functions for images of which each rank has some rows.

This includes volumes, signals and sequences: their rows are slices and positions.

The user's module is not changed. While it computes, a `TorchFunctionMode` intercepts its calls
(`torch.nn.functional.conv2d`, methods of tensors). It knows which tensors contain rows of images, and which rows each
rank has.

    convolution, pool, upsampling      gets the neighbouring rows that its kernels need
    norm, mean                         sums over the ranks
    flatten                            needs whole images: every rank gets all rows, and continues like one process
    shape, size                        are those of whole images
    anything else                      is assumed to compute each row independently, such as an activation function.
                                       `torch_split_check` tests this before training

So the code of the module sees whole images. Tensors that it makes itself, such as a mask or numbers of positions, are
whole on each rank, which takes its rows of them where they meet those of images.

All ranks know the rows of all others, so they raise the same errors, and only send what is needed.

Replacing layers would miss the functions that `forward` calls, and DTensor has halos only for some convolutions.
Dividing columns too would shorten borders only from 16 ranks on, and give a rank up to eight neighbours.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from hpctrain.errors import ModelError
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, is_tensor, tensors_in

_OF_ELEMENTS = {
    *("add", "sub", "mul", "div", "truediv", "floordiv", "mod", "remainder", "pow", "maximum", "minimum", "lerp"),
    *("eq", "ne", "lt", "le", "gt", "ge", "and", "or", "xor", "where", "masked_fill", "addcmul", "addcdiv"),
    *(f"{kind}_{name}" for kind in ("logical", "bitwise") for name in ("and", "or", "xor")),
}
"""Functions of tensors of one shape, by their names. Operators have an r or i before them: `__radd__`, `__iadd__`."""

Handler = Callable[..., Any]
"""Called with the mode, the function of torch that it replaces, the rows of its input, and its arguments."""


@dataclass(frozen=True)
class Rows:
    """The rows of images that a tensor contains.

    Attributes:
        ranges: of each rank, consecutive.
        dim: of the tensor, counted from the end.
        merged: number of images whose rows follow each other in this dim, as after `view(-1, width)`.
    """

    ranges: tuple[range, ...]
    dim: int = -2
    merged: int = 1

    @property
    def height(self) -> int:
        """Height of a whole image."""
        return self.ranges[-1].stop

    def at(self, dim: int) -> Rows:
        """These rows in another dim."""
        return replace(self, dim=dim)

    def cut(self, starts: Sequence[int], height: int) -> Rows:
        """The rows of each rank for images of another height: from its start to the next one.

        Raises ModelError if a rank has none.
        """
        ranges = tuple(range(start, stop) for start, stop in pairwise([*starts, height]))
        if not all(ranges):
            raise ModelError(
                f"a layer returns images of {height} rows, too few for {len(ranges)} ranks: use fewer ranks, or "
                "larger images"
            )
        return replace(self, ranges=ranges)

    def multiplied(self, times: int) -> Rows:
        """The rows of images whose height is multiplied by this factor."""
        return replace(self, ranges=tuple(range(times * its.start, times * its.stop) for its in self.ranges))

    def divided(self, by: int) -> Rows:
        """The rows if `by` of them become one. Raises ModelError if a rank has only a part of such a row."""
        if any(its.stop % by for its in self.ranges):
            raise ModelError(f"with domain=..., {by} rows that become one must be on one rank: use a convolution")
        return replace(self, ranges=tuple(range(its.start // by, its.stop // by) for its in self.ranges))

    def check(self, dims: int) -> None:
        """Raise ModelError unless rows are the first of the last `dims` dims, as in images after their channels."""
        self.check_apart()
        if self.dim != -dims:
            expected = ", ".join(("samples", "channels", "rows", "columns", "depth")[: 2 + dims])
            raise ModelError(
                f"with domain=..., images must have the shape ({expected}) here: remove the permute() or "
                "transpose() before"
            )

    def check_apart(self) -> None:
        """Raise ModelError if rows of several images are in one dim."""
        if self.merged > 1:
            raise ModelError(
                "with domain=..., rows of different images must not be in one dim here: remove the view() or flatten() "
                "before"
            )

    def check_border(self, border: int) -> None:
        """Raise ModelError unless each rank has this number of rows for its neighbours."""
        fewest = min(map(len, self.ranges))
        if fewest < border:
            raise ModelError(
                f"each of the {len(self.ranges)} ranks needs {border} rows of its neighbour, but one has only "
                f"{fewest} of the {self.height} rows: use fewer ranks, or larger images"
            )


class RowsMode(TorchFunctionMode):
    """Inside, functions of tensors passed to `mark` compute rows of images. All ranks of the axis.

    Attributes:
        uneven: strides for which the rows of this rank end between two rows of the result.
    """

    def __init__(self, axis: DomainAxis, handlers: Mapping[Any, Handler]) -> None:
        """`handlers`: by the function of torch, for functions that do not compute each row independently."""
        super().__init__()
        self.axis, self._handlers = axis, handlers
        self.uneven: set[int] = set()

    def mark(self, x: torch.Tensor, rows: Rows) -> torch.Tensor:
        """The same tensor, marked as having these rows."""
        x._rows = rows  # type: ignore[attr-defined]
        if internals.is_wrapped(x):  # a transform returns the tensor inside
            self.mark(_inside_transform(x, rows), rows)
        return x

    def own(self, rows: Rows) -> range:
        """The rows of this rank."""
        return rows.ranges[self.axis.rank]

    @eager
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch instead of `func`."""
        kwargs = kwargs or {}
        if func is torch.autograd.grad:
            return self._differentiate(*args, **kwargs)
        found = [its for tensor in tensors_in((args, kwargs)) if (its := rows_of(tensor))]
        if not found:
            return func(*args, **kwargs)
        name = getattr(func, "__name__", str(func))
        if len({its.ranges for its in found}) > 1:
            heights = " and ".join(str(height) for height in dict.fromkeys(its.height for its in found))
            raise ModelError(f"{name} gets images of {heights} rows, which are cut at different positions")
        handler, short = self._handlers.get(func), name.strip("_")
        of_elements = short in _OF_ELEMENTS or (name.startswith("__") and short[1:] in _OF_ELEMENTS)
        first = args[0] if args else kwargs.get("input")
        rows = rows_of(first) or found[0]
        if len({*found}) > 1:
            if not handler and not of_elements:
                raise ModelError(
                    f"{name} combines all rows of an image, or positions of a sequence, which are on several ranks: "
                    "for attention, use torch's scaled_dot_product_attention"
                )
            args, kwargs = each_tensor((args, kwargs), lambda its: its if rows_of(its) == rows else self.complete(its))
        if isinstance(first, torch.Tensor) and not rows_of(first):
            in_place = name.startswith("__i") or name.endswith("_") > name.startswith("__")
            if handler or (of_elements and in_place):  # its result is whole
                args, kwargs = each_tensor((args, kwargs), self.complete)
                return func(*args, **kwargs)
        elif handler:
            return handler(self, func, rows, *args, **kwargs)
        if of_elements:
            args = each_tensor(args, partial(self.own_part, rows))
        return self.keep(func(*args, **kwargs), rows)

    def _differentiate(
        self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor], grad_outputs: Any = None, **options: Any
    ) -> tuple[torch.Tensor | None, ...]:
        """`torch.autograd.grad` inside the module, as for forces.

        The gradient of a whole tensor is the sum of those on all ranks: so each begins with its share, and adds up.
        """
        given = grad_outputs if isinstance(grad_outputs, Sequence) else [grad_outputs] * len(outputs)
        begun = []
        for output, gradient in zip(outputs, given, strict=True):
            rows = rows_of(output)
            if gradient is None and output.numel() == 1:
                gradient = torch.ones_like(output)
            if gradient is not None:
                gradient = self.own_part(rows, gradient) if rows else self.complete(gradient) / self.axis.size
            begun.append(gradient)
        found = torch.autograd.grad(outputs, inputs, begun, **options)
        return tuple(
            None if gradient is None else self.mark(gradient, rows) if rows else self.add_up(gradient)
            for gradient, rows in zip(found, map(rows_of, inputs), strict=True)
        )

    def own_part(self, rows: Rows, other: torch.Tensor) -> torch.Tensor:
        """This rank's part of a tensor as high as complete images, such as vectors of positions."""
        own = self.own(rows)
        if rows_of(other) or other.dim() < -rows.dim or other.shape[rows.dim] != rows.merged * rows.height:
            return other
        apart: torch.Tensor = other.unflatten(rows.dim, (rows.merged, rows.height))  # type: ignore[no-untyped-call]
        return apart.narrow(rows.dim, own.start, len(own)).flatten(rows.dim - 1, rows.dim)

    def keep(self, results: Any, rows: Rows) -> Any:
        """Mark the result of a function that computes each row independently."""
        for its in tensors_in(results):
            if its.dim() >= -rows.dim and its.shape[rows.dim] == rows.merged * len(self.own(rows)):
                self.mark(its, rows)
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
        number, start = max(0, *before, *after), self.own(rows).start
        rows.check_border(number)
        if number:
            x = apply_operator(with_borders(self.axis, number, dim), x)
            start -= number if rank else 0
        first, last = wanted[rank]
        begin = max(first, 0)
        x = x.narrow(dim, begin - start, min(last, height) - begin)
        above, below = max(-first, 0), max(last - height, 0)
        if not above and not below:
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

    def whole(self, x: torch.Tensor, rows: Rows) -> torch.Tensor:
        """All rows, on each rank."""
        apart = x.unflatten(rows.dim, (rows.merged, len(self.own(rows))))  # type: ignore[no-untyped-call]
        gather = Operator(partial(_gather, self.axis, rows), partial(_sum_own_rows, self.axis, rows), takes_stacks=True)
        return apply_operator(gather, apart).flatten(rows.dim - 1, rows.dim)

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        """The same tensor, with all rows if it has those of images."""
        rows = rows_of(x)
        return self.whole(x, rows) if rows else x


def rows_of(x: Any) -> Rows | None:
    """Which rows of images it has, if it does."""
    rows: Rows | None = getattr(x, "_rows", None)
    if rows is None and is_tensor(x) and internals.is_wrapped(x) and (rows := rows_of(internals.get_unwrapped(x))):
        _inside_transform(x, rows)
    return rows


def _inside_transform(x: torch.Tensor, rows: Rows) -> torch.Tensor:
    """The tensor that a transform of `torch.func` has wrapped. Raises ModelError if its rows are in another dim."""
    inside = internals.get_unwrapped(x)
    if internals.is_batchedtensor(x) and internals.maybe_get_bdim(x) - inside.dim() >= rows.dim:
        raise ModelError("with domain=..., vmap must map over a dim before the rows, such as that of the samples")
    return inside  # type: ignore[no-any-return]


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
    arrays = axis.all_to_all([x] * axis.size, [shape.numel() for shape in shapes])
    return torch.cat([array.reshape(shape) for array, shape in zip(arrays, shapes, strict=True)], at)


def _sum_own_rows(axis: DomainAxis, rows: Rows, gradient: torch.Tensor) -> torch.Tensor:
    """The transpose of `_gather`: all ranks use the rows of this one."""
    parts = gradient.split_with_sizes([*map(len, rows.ranges)], rows.dim)
    own = parts[axis.rank]
    arrays = axis.all_to_all(parts, [own.numel()] * axis.size)
    return torch.stack(arrays).sum(0).reshape(own.shape)
