"""Functions that change the dims of tensors, or combine them, for images of which each rank has some rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from math import prod
from typing import Any

import torch

from hpctrain.parallel.domain.torch_slabs import Handler, Rows, RowsMode, rows_of
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in


def shape(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int | None = None) -> Any:
    """That of complete images: the code of a module need not know of ranks."""
    whole = _whole_shape(rows, input)
    return whole if dim is None else whole[dim]


def flatten(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, start_dim: int = 0, end_dim: int = -1
) -> torch.Tensor:
    """Merges some dims into one."""
    whole = _whole_shape(rows, input)
    start, end = start_dim % len(whole), end_dim % len(whole)
    return reshape(
        ranks, torch.reshape, rows, input, (*whole[:start], whole[start : end + 1].numel(), *whole[end + 1 :])
    )


def unflatten(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int, sizes: Sequence[int]
) -> torch.Tensor:
    """Divides one dim into several."""
    whole, at = _whole_shape(rows, input), dim % input.dim()
    return reshape(ranks, torch.reshape, rows, input, (*whole[:at], *sizes, *whole[at + 1 :]))


def reshape(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *shape: Any) -> torch.Tensor:
    """Finds the dim in which the rows now are. If it also has something else, they must be complete."""
    if isinstance(shape[0], torch.dtype):
        return ranks.keep(func(input, *shape), rows)  # type: ignore[no-any-return]
    asked = _listed(shape)
    if -1 in asked:
        asked[asked.index(-1)] = _whole_shape(rows, input).numel() // -prod(asked)
    images, height = rows.merged * input.shape[: rows.dim].numel(), rows.height
    for place, length in enumerate(asked):
        merged, rest = divmod(images, prod(asked[:place]))
        if rest or length == 1:
            continue
        results = Rows(rows.ranges, place - len(asked), merged)
        if merged == 1 and height % length == 0:
            by = height // length
            ranks.uneven |= {by} if any(its.stop % by for its in rows.ranges) else set()
            results = results.divided(by)
        elif merged == 1 and length % height == 0:
            results = results.multiplied(length // height)
        elif place or length != merged * height:
            continue
        asked[place] = merged * len(ranks.own(results))
        return ranks.mark(func(input, asked), results)
    return func(ranks.whole(input, rows), asked)  # type: ignore[no-any-return]


def expand(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *sizes: Any) -> torch.Tensor:
    """Repeats others than the rows."""
    asked = _listed(sizes)
    asked[rows.dim] = -1
    return ranks.mark(func(input, asked), rows)


def _whole_shape(rows: Rows, input: torch.Tensor) -> torch.Size:
    lengths = [*input.shape]
    lengths[rows.dim] = rows.merged * rows.height
    return torch.Size(lengths)


def _listed(sizes: Sequence[Any]) -> list[int]:
    """Sizes that are given one by one, or together."""
    return [*(sizes[0] if isinstance(sizes[0], Sequence) else sizes)]


def move(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Functions that move the dim of the rows. A test tensor shows its new position."""
    shape, most = [*input.shape], sum(input.shape) + 2
    shape[rows.dim] = most
    moved = func(input.new_empty(shape, device="meta"), *args, **kwargs).shape
    return ranks.mark(func(input, *args, **kwargs), rows.at(moved.index(most) - len(moved)))


def new(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """Whole, like other tensors that a module makes itself."""
    return func(input, *args, **kwargs)


def select(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, index: Any) -> torch.Tensor:
    """Rows are numbered in complete images. A single row is on one rank, which sends it to all."""
    indices = [*index] if isinstance(index, tuple) else [index]
    missing = input.dim() - sum(map(_num_dims, indices))
    rest = next((number for number, its in enumerate(indices) if its is Ellipsis), len(indices))
    indices[rest : rest + 1] = [slice(None)] * missing
    dim, height = input.dim() + rows.dim, rows.merged * rows.height
    place = [number for number, its in enumerate(indices) for _ in range(_num_dims(its))][dim]
    its, own = indices[place], ranks.own(rows)
    takes_all = isinstance(its, slice) and its.indices(height) == (0, height, 1)
    if not all(its is None or type(its) in (int, slice) for its in indices):
        if takes_all:
            return ranks.keep(func(input, index), rows)  # type: ignore[no-any-return]
        return func(ranks.whole(input, rows), each_tensor(index, ranks.complete))  # type: ignore[no-any-return]
    if takes_all:
        results = rows
    elif isinstance(its, slice):
        rows.check_apart()
        start, stop, step = its.indices(height)
        first = [max(-((start - there.start) // step), 0) for there in rows.ranges[1:]]
        taken = len(range(start, stop, step))
        if any(begin >= end for begin, end in pairwise([0, *first, taken])):
            return func(ranks.whole(input, rows), index)  # type: ignore[no-any-return]
        results = rows.cut([0, *first], taken)
        ranks.uneven |= {step} if any((there.start - start) % step for there in rows.ranges[1:]) else set()
        made = ranks.own(results)
        indices[place] = slice(start + made.start * step - own.start, start + made[-1] * step - own.start + 1, step)
    else:
        rows.check_apart()
        number = range(height)[its]
        row = input.narrow(dim, number - own.start if number in own else 0, 1)
        indices[place] = 0
        if number not in own:  # it still needs a gradient, which is 0
            row = row.masked_fill(row.new_ones((), dtype=torch.bool), 0)
        return func(ranks.add_up(row), tuple(indices))  # type: ignore[no-any-return]
    behind = sum(type(other) is not int for other in indices[place + 1 :])
    return ranks.mark(func(input, tuple(indices)), results.at(-1 - behind))


def _num_dims(index: Any) -> int:
    """To how many dims of a tensor this index applies."""
    if isinstance(index, torch.Tensor) and index.dtype == torch.bool:
        return index.dim()
    return int(index is not None and index is not Ellipsis)


def cat(
    ranks: RowsMode, func: Any, rows: Rows, tensors: Sequence[torch.Tensor], dim: int = 0, **kwargs: Any
) -> torch.Tensor:
    """The first rank has what comes before the rows, such as a class token, and the last rank what follows."""
    tensors = [its for its in tensors if its.shape != (0,)]  # torch ignores these
    place, *others = (number for number, its in enumerate(tensors) if rows_of(its))
    x = tensors[place]
    if dim % x.dim() != rows.dim % x.dim():
        return ranks.keep(func([ranks.own_part(rows, its) for its in tensors], dim, **kwargs), rows)  # type: ignore[no-any-return]
    if others:
        return func([*map(ranks.complete, tensors)], dim, **kwargs)  # type: ignore[no-any-return]
    rows.check_apart()
    before, behind = tensors[:place], tensors[place + 1 :]
    above, below = (sum(its.shape[dim] for its in some) for some in (before, behind))
    rank, last = ranks.axis.rank, len(rows.ranges) - 1
    results = rows.cut([0, *(own.start + above for own in rows.ranges[1:])], rows.height + above + below)
    before = before if rank == 0 else [its.narrow(dim, 0, 0) for its in before]  # it needs a gradient, which is 0
    behind = behind if rank == last else [its.narrow(dim, 0, 0) for its in behind]
    return ranks.mark(func([*before, x, *behind], dim, **kwargs), results)


def stack(ranks: RowsMode, func: Any, rows: Rows, tensors: Sequence[torch.Tensor], dim: int = 0) -> torch.Tensor:
    """Puts a dim before or behind the rows."""
    own = [ranks.own_part(rows, its) for its in tensors]
    at, number = own[0].dim() + rows.dim, own[0].dim() + 1
    return ranks.mark(func(own, dim), rows.at(at + (dim % number <= at) - number))


def mean(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """The mean; over rows it includes all ranks, which all get it."""
    share = len(ranks.own(rows)) / rows.height
    return _reduced(ranks, func(input, *args, **kwargs), rows, share, input, *args, **kwargs)


def total(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """The sum; over rows it includes all ranks, which all get it."""
    return _reduced(ranks, func(input, *args, **kwargs), rows, 1, input, *args, **kwargs)


def extreme(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """Whether any or all rows have something, their maximum or its place: each rank gets that of all of them.

    Also the larger one of each two numbers, in two tensors.
    """
    dim = kwargs.get("dim", args[0] if args else None)
    if isinstance(dim, torch.Tensor):
        return ranks.keep(func(input, ranks.own_part(rows, dim)), rows)
    if input.dim() + rows.dim in _dims(input, dim):
        return func(ranks.whole(input, rows), *args, **kwargs)
    made = func(input, *args, **kwargs)
    for its in tensors_in(made):
        ranks.mark(its, _rows_left(rows, input, its, dim))
    return made


def _reduced(
    ranks: RowsMode, x: torch.Tensor, rows: Rows, share: float, input: torch.Tensor, dim: Any = None, *_: Any, **__: Any
) -> torch.Tensor:
    """The result of a reduction over a rank's rows, which is summed over ranks if `dim` includes the rows."""
    if input.dim() + rows.dim in _dims(input, dim):
        return ranks.add_up(x * share)
    return ranks.mark(x, _rows_left(rows, input, x, dim))


def _dims(input: torch.Tensor, dim: Any) -> set[int]:
    """Those that a reduction combines."""
    number = input.dim()
    return {its % number for its in (range(number) if dim is None else (dim,) if isinstance(dim, int) else dim)}


def _rows_left(rows: Rows, input: torch.Tensor, x: torch.Tensor, dim: Any) -> Rows:
    """Those of the result `x` of a reduction over other dims."""
    own = input.dim() + rows.dim
    return rows.at(rows.dim + sum(its > own for its in _dims(input, dim)) * (x.dim() < input.dim()))


OF_SHAPES: Mapping[Any, Handler] = {
    **dict.fromkeys([torch.Tensor.shape.__get__, torch.Tensor.size], shape),  # type: ignore[attr-defined]
    **dict.fromkeys([torch.numel, torch.Tensor.numel, torch.Tensor.nelement], lambda *its: shape(*its).numel()),
    torch.Tensor.__len__: partial(shape, dim=0),
    **dict.fromkeys([torch.flatten, torch.Tensor.flatten], flatten),
    **dict.fromkeys([torch.unflatten, torch.Tensor.unflatten], unflatten),
    **dict.fromkeys([torch.reshape, torch.Tensor.reshape, torch.Tensor.view], reshape),
    torch.Tensor.expand: expand,
    **{
        getattr(module, name): move
        for name in ("permute", "transpose", "movedim", "squeeze", "unsqueeze")
        for module in (torch, torch.Tensor)
    },
    **{getattr(torch.Tensor, f"new_{name}"): new for name in ("ones", "zeros", "full", "empty", "tensor")},
    torch.Tensor.__getitem__: select,
    **dict.fromkeys([torch.cat, torch.concat], cat),
    torch.stack: stack,
    **dict.fromkeys([torch.mean, torch.Tensor.mean], mean),
    **dict.fromkeys([torch.sum, torch.Tensor.sum], total),
    **{
        getattr(module, name): extreme
        for name in ("all", "any", "max", "min", "amax", "amin", "argmax", "argmin")
        for module in (torch, torch.Tensor)
    },
}
"""Handlers by function of torch."""
