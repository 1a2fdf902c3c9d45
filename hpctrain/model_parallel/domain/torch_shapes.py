"""Functions that change the dims of tensors, or combine them, for images of which each rank has some rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import prod
from typing import Any

import torch

from hpctrain.model_parallel.domain.torch_gathered import CopyLink
from hpctrain.model_parallel.domain.torch_local import along, combined_dims
from hpctrain.model_parallel.domain.torch_rows import NeedsAllRows, Rows, rows_of, whole_shape
from hpctrain.model_parallel.domain.torch_slabs import Handler, RowsMode, spellings, takes_any_rows
from hpctrain.torch_support.tracing.torch_pytree import each_tensor


def shape(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int | None = None) -> Any:
    """That of complete images: the code of a module need not know of ranks."""
    whole = whole_shape(input)
    return whole if dim is None else whole[dim]


def flatten(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, start_dim: int = 0, end_dim: int = -1
) -> torch.Tensor:
    """Merges some dims into one."""
    whole = whole_shape(input)
    start, end = start_dim % len(whole), end_dim % len(whole)
    return reshape(
        ranks, torch.reshape, rows, input, (*whole[:start], whole[start : end + 1].numel(), *whole[end + 1 :])
    )


def unflatten(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int, sizes: Sequence[int]
) -> torch.Tensor:
    """Divides one dim into several."""
    whole, at = whole_shape(input), dim % input.dim()
    return reshape(ranks, torch.reshape, rows, input, (*whole[:at], *sizes, *whole[at + 1 :]))


def reshape(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *sizes: Any, **named: Any) -> torch.Tensor:
    """Finds the dim in which the rows now are. If it also has something else, they must be complete."""
    asked = _listed(sizes, named)
    if not input.numel() or any(isinstance(size, torch.dtype) for size in asked):
        raise NeedsAllRows
    asked = [*map(int, asked)]
    if -1 in asked:
        asked[asked.index(-1)] = whole_shape(input).numel() // -prod(asked)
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
        elif (merged == 1 or place == 0) and length % (merged * height) == 0:
            results = results.multiplied(length // (merged * height))
        else:
            continue
        asked[place] = merged * len(ranks.own(results))
        return ranks.mark(input.reshape(asked), results)  # not `view`: rows may have gaps that whole images lack
    raise NeedsAllRows


def expand(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *sizes: Any, **named: Any) -> torch.Tensor:
    """Repeats others than the rows."""
    asked = _listed(sizes, named)
    asked[rows.dim] = -1
    return ranks.mark(input.expand(asked), rows)


@takes_any_rows
def shaped_as(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, other: torch.Tensor) -> Any:
    """Call `view`, `reshape` or `expand` with the whole shape of another tensor."""
    with ranks:
        return getattr(input, func.__name__.removesuffix("_as"))(other.shape)


def repeat(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *sizes: Any, **named: Any) -> torch.Tensor:
    """Repeat other dims than that of the rows."""
    times = _listed(sizes, named)
    if len(times) >= -rows.dim and times[rows.dim] != 1:
        raise NeedsAllRows
    return ranks.mark(func(input, times), rows)


def flip(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *dims: Any, **named: Any) -> Any:
    """Reverse other dims than that of the rows."""
    return along(0, None, ranks, func, rows, input, _listed(dims, named))


def squeeze(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *dims: Any, **named: Any) -> torch.Tensor:
    """Keep the dim of the rows, also on a rank that has only one."""
    return move(ranks, func, rows, input, tuple(combined_dims(input, _listed(dims, named)) - {rows.dim}))


def _listed(numbers: Sequence[Any], named: Mapping[str, Any]) -> list[Any]:
    """Return numbers that are given one by one, together, or by a keyword."""
    numbers = numbers or [*named.values()]
    return [*(numbers[0] if numbers and isinstance(numbers[0], Sequence) else numbers)]


def move(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Functions that move the dim of the rows. A test tensor shows its new position."""
    shape, most = [*input.shape], sum(input.shape) + 2
    shape[rows.dim] = most
    moved = func(input.new_empty(shape, device="meta"), *args, **kwargs).shape
    return ranks.mark(func(input, *args, **kwargs), rows.at(moved.index(most) - len(moved)))


def select(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, index: Any) -> torch.Tensor:
    """Rows are numbered in complete images. A single row is on one rank, which sends it to all."""
    indices, place = _each_index(rows, input, index)
    chosen = range(rows.merged * rows.height)[indices[place]]
    results = rows
    if isinstance(chosen, int):
        indices[place] = 0
        return func(_one_row(ranks, rows, input, chosen), tuple(indices))  # type: ignore[no-any-return]
    if len(chosen) < rows.merged * rows.height:
        rows.check_apart()
        start, step = chosen.start, chosen.step
        first = [max(-((start - there.start) // step), 0) for there in rows.ranges[1:]]
        results = rows.cut([0, *first], len(chosen))
        ranks.uneven |= {step} if any((there.start - start) % step for there in rows.ranges[1:]) else set()
        made, offset = ranks.own(results), ranks.own(rows).start
        indices[place] = slice(chosen[made.start] - offset, chosen[made[-1]] - offset + 1, step)
    return ranks.mark(func(input, tuple(indices)), results.at(_dim_after(indices, place)))


@takes_any_rows
def assign(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, index: Any, value: Any) -> None:
    """Assign to a part of every row."""
    if not rows_of(input):
        raise NeedsAllRows
    indices, place = _each_index(rows, input, index)
    if indices[place] != slice(None):
        raise NeedsAllRows
    func(input, index, each_tensor(value, partial(ranks.aligned, rows.at(_dim_after(indices, place)))))


def _each_index(rows: Rows, input: torch.Tensor, index: Any) -> tuple[list[Any], int]:
    """Return the indices without an ellipsis, and the place of that of the rows. One other may be a vector."""
    indices = [*index] if isinstance(index, tuple) else [index]
    vectors = [item for item in indices if type(item) not in (int, slice, type(None), type(...))]
    if len(vectors) > 1 or not all(map(_is_whole_vector, vectors)):
        raise NeedsAllRows
    missing = input.dim() - sum(item is not None and item is not ... for item in indices)
    rest = next((number for number, item in enumerate(indices) if item is ...), len(indices))
    indices[rest : rest + 1] = [slice(None)] * missing
    place = [number for number, item in enumerate(indices) if item is not None][rows.dim]
    if type(indices[place]) not in (int, slice):
        raise NeedsAllRows
    return indices, place


def _is_whole_vector(index: Any) -> bool:
    if isinstance(index, list):
        return all(type(number) is int for number in index)
    return isinstance(index, torch.Tensor) and index.dim() == 1 and not rows_of(index)


def _dim_after(indices: Sequence[Any], place: int) -> int:
    return -sum(type(item) is not int for item in indices[place:])


def _one_row(ranks: RowsMode, rows: Rows, input: torch.Tensor, number: int) -> torch.Tensor:
    """Return a copy on every rank. Those without this row run the same operations, so that their graphs agree."""
    rows.check_apart()
    if not input.is_floating_point():
        raise NeedsAllRows
    local = ranks.own(rows)
    has_row = input.new_full((), number in local, dtype=torch.bool)
    row = partial(input.narrow, rows.dim, number - local.start if number in local else 0, 1)

    def read() -> torch.Tensor:
        return ranks.add_up(torch.where(has_row, row(), 0))

    copy = read()
    CopyLink(input, copy, read, lambda changed: row().copy_(torch.where(has_row, changed, row()))).attach(ranks, copy)
    return copy


@takes_any_rows
def cat(
    ranks: RowsMode, func: Any, rows: Rows, tensors: Sequence[torch.Tensor], dim: int = 0, **kwargs: Any
) -> torch.Tensor:
    """The first rank has what comes before the rows, such as a class token, and the last rank what follows."""
    tensors = [its for its in tensors if its.shape != (0,)]  # torch ignores these
    place, *others = (number for number, its in enumerate(tensors) if rows_of(its))
    x = tensors[place]
    if dim % x.dim() != rows.dim % x.dim():
        return ranks.keep(func([ranks.aligned(rows, its) for its in tensors], dim, **kwargs), rows)  # type: ignore[no-any-return]
    if others:
        raise NeedsAllRows
    rows.check_apart()
    before, behind = tensors[:place], tensors[place + 1 :]
    above, below = (sum(its.shape[dim] for its in some) for some in (before, behind))
    rank, last = ranks.axis.rank, len(rows.ranges) - 1
    results = rows.cut([0, *(own.start + above for own in rows.ranges[1:])], rows.height + above + below)
    before = before if rank == 0 else [its.narrow(dim, 0, 0) for its in before]  # it needs a gradient, which is 0
    behind = behind if rank == last else [its.narrow(dim, 0, 0) for its in behind]
    return ranks.mark(func([*before, x, *behind], dim, **kwargs), results)


@takes_any_rows
def stack(ranks: RowsMode, func: Any, rows: Rows, tensors: Sequence[torch.Tensor], dim: int = 0) -> torch.Tensor:
    """Puts a dim before or behind the rows."""
    own = [ranks.aligned(rows, its) for its in tensors]
    at, number = own[0].dim() + rows.dim, own[0].dim() + 1
    return ranks.mark(func(own, dim), rows.at(at + (dim % number <= at) - number))


def mean(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """The mean; over rows it includes all ranks, which all get it."""
    return _reduce(len(ranks.own(rows)) / rows.height, ranks, func, rows, input, *args, **kwargs)


def _reduce(
    share: float, ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any
) -> torch.Tensor:
    """Compute a sum or a mean, to which the result of this rank's rows contributes with the factor `share`."""
    if rows.dim in combined_dims(input, args[0] if args else kwargs.get("dim")):
        return ranks.add_up(func(input, *args, **kwargs) * share)
    return along(0, None, ranks, func, rows, input, *args, **kwargs)  # type: ignore[no-any-return]


OF_SHAPES: Mapping[Any, Handler] = {
    **dict.fromkeys([torch.Tensor.shape.__get__, torch.Tensor.size], shape),  # type: ignore[attr-defined]
    **dict.fromkeys([torch.numel, torch.Tensor.numel, torch.Tensor.nelement], lambda *its: shape(*its).numel()),
    torch.Tensor.__len__: partial(shape, dim=0),
    **spellings("flatten", flatten),
    **spellings("unflatten", unflatten),
    **spellings("reshape view", reshape),
    **spellings("expand broadcast_to", expand),
    **spellings("view_as reshape_as expand_as", shaped_as),
    **spellings("repeat tile", repeat),
    **spellings("flip", flip),
    **spellings("squeeze squeeze_", squeeze),
    **spellings("permute movedim moveaxis unsqueeze unsqueeze_ t t_ T mT", move),
    **spellings("transpose transpose_ swapaxes swapaxes_ swapdims swapdims_", move),
    torch.Tensor.__getitem__: select,
    torch.Tensor.__setitem__: assign,
    **spellings("cat concat concatenate", cat),
    torch.stack: stack,
    **spellings("mean", mean),
    **spellings("sum", partial(_reduce, 1)),
}
"""Handlers by function of torch."""
