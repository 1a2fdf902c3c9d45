"""Which rows of images, or positions of sequences, a tensor has on each rank. Any other tensor is the same on all."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_pytree import is_tensor


class NeedsAllRows(Exception):
    """A call cannot be computed by rows, so it gathers them. All ranks must raise it alike."""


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

        Raises NeedsAllRows if a rank has none.
        """
        ranges = tuple(range(start, stop) for start, stop in pairwise([*starts, height]))
        if not all(ranges):
            raise NeedsAllRows
        return replace(self, ranges=ranges)

    def multiplied(self, times: int) -> Rows:
        """The rows of images whose height is multiplied by this factor."""
        return replace(self, ranges=tuple(range(times * its.start, times * its.stop) for its in self.ranges))

    def divided(self, by: int) -> Rows:
        """The rows if `by` of them become one. Raises NeedsAllRows if a rank has only a part of such a row."""
        if any(its.stop % by for its in self.ranges):
            raise NeedsAllRows
        return replace(self, ranges=tuple(range(its.start // by, its.stop // by) for its in self.ranges))

    def check(self, dims: int) -> None:
        """Raise NeedsAllRows unless rows are the first of the last `dims` dims, as in images after their channels."""
        self.check_apart()
        if self.dim != -dims:
            raise NeedsAllRows

    def check_apart(self) -> None:
        """Raise NeedsAllRows if rows of several images are in one dim."""
        if self.merged > 1:
            raise NeedsAllRows

    def check_border(self, border: int) -> None:
        """Raise NeedsAllRows unless each rank has this number of rows for its neighbours."""
        fewest = min(map(len, self.ranges))
        if fewest < border:
            raise NeedsAllRows


def rows_of(x: Any) -> Rows | None:
    """Which rows of images it has, if it does."""
    rows: Rows | None = getattr(x, "_rows", None)
    if rows is None and is_tensor(x) and internals.is_wrapped(x) and (rows := rows_of(internals.get_unwrapped(x))):
        inside_transform(x, rows)
    return rows


def inside_transform(x: torch.Tensor, rows: Rows) -> torch.Tensor:
    """The tensor that a transform of `torch.func` has wrapped. Raises ModelError if its rows are in another dim."""
    inside = internals.get_unwrapped(x)
    if internals.is_batchedtensor(x) and internals.maybe_get_bdim(x) - inside.dim() >= rows.dim:
        raise ModelError("with domain=..., vmap must map over a dim before the rows, such as that of the samples")
    return inside  # type: ignore[no-any-return]


def whole_shape(x: torch.Tensor) -> torch.Size:
    """Return the shape that the tensor has in one process."""
    lengths = [*x.shape]
    if rows := rows_of(x):
        lengths[rows.dim] = rows.merged * rows.height
    return torch.Size(lengths)


def is_slice(x: torch.Tensor) -> bool:
    """Whether it is a view of a part of another tensor. On some ranks that part may be all that they have."""
    return x._base is not None and whole_shape(x._base).numel() > whole_shape(x).numel()
