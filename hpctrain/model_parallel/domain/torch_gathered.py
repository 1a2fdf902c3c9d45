"""Computes any call as one process does: every rank gathers all rows of the arguments.

The gathered tensors are copies. So a change in place is written back to the rows, and a copy of which the model has got
a view stays linked to them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.domain.torch_rows import Rows, is_slice, rows_of, whole_shape
from hpctrain.torch_support.torch_checksums import num_writes
from hpctrain.torch_support.torch_part import name_of, plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

_OF_MEMORY = "as_strided", "as_strided_", "as_strided_copy", "as_strided_scatter", "set_", "resize_", "resize_as_"


class RowRanks(Protocol):
    """The ranks of a pass, as `torch_slabs` implements them."""

    has_copies: bool

    def mark(self, x: torch.Tensor, rows: Rows) -> torch.Tensor:
        """Note which rows a tensor has."""

    def complete(self, x: torch.Tensor) -> torch.Tensor:
        """Gather all rows."""

    def own_part(self, rows: Rows, x: torch.Tensor, /) -> torch.Tensor:
        """Return this rank's rows of a whole tensor."""

    def aligned(self, rows: Rows | None, x: torch.Tensor) -> torch.Tensor:
        """Return these rows of any tensor."""

    def memory_order(self, x: torch.Tensor) -> list[int]:
        """Return the dims from the outermost in memory to the innermost."""

    def note_gather(self, name: str, x: torch.Tensor) -> None:
        """Note for the user that this function gathers."""


class CopyLink:
    """Keeps a copy and its source equal, where one process has a single memory."""

    def __init__(
        self, source: torch.Tensor, copy: torch.Tensor, read: Callable[[], torch.Tensor], write: Callable[[Any], object]
    ) -> None:
        """`read` returns a new copy, and `write` puts one into the source."""
        self.source = source
        self._read = read
        self._write = write
        self._note_versions(copy)

    def _note_versions(self, copy: torch.Tensor) -> None:
        self._source_version = num_writes(self.source)
        self._copy_version = num_writes(copy)

    def attach(self, ranks: RowRanks, copy: torch.Tensor) -> None:
        """Let the mode find this link whenever a function gets the copy, or a view of it."""
        vars(copy)["_link"] = self
        ranks.has_copies = True

    def refresh(self, copy: torch.Tensor) -> None:
        """Follow a change of the source. All ranks."""
        if num_writes(self.source) != self._source_version:
            with torch.set_grad_enabled(self.source.requires_grad):
                copy.copy_(self._read())
            self._note_versions(copy)

    def write_back(self, copy: torch.Tensor) -> None:
        """Follow a change of the copy."""
        if num_writes(copy) != self._copy_version:
            self._write(copy)
            self._note_versions(copy)


def current_copies(tensors: Sequence[torch.Tensor]) -> list[tuple[torch.Tensor, CopyLink]]:
    """Refresh and return the linked copies of which these tensors are views."""
    with plain():
        bases = [x._base for x in tensors if x._base is not None]
    copies = [(base, vars(base)["_link"]) for base in bases if "_link" in vars(base)]
    for copy, link in copies:
        link.refresh(copy)
    return copies


def mark_detached(func: Any, result: Any) -> None:
    """Note the result of `.data` or `detach()` of a linked copy, whose changes its link could not follow."""
    if name_of(func) in ("data", "detach") and isinstance(result, torch.Tensor):
        vars(result)["_is_detached_copy"] = True


def detached_versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the number of changes of each tensor that is such a result, or a view of one."""
    with plain():
        bases = [x if x._base is None else x._base for x in tensors]
        return [num_writes(base) for base in bases if "_is_detached_copy" in vars(base)]


class GatheredCall:
    """One call with whole `args` and `kwargs`. All ranks, outside the mode."""

    def __init__(self, ranks: RowRanks, name: str, args: Any, kwargs: Any) -> None:
        """Gather the arguments. Raises ModelError for a function that depends on their places in memory."""
        if name in _OF_MEMORY:
            raise ModelError(
                f"with domain=..., {name} addresses the memory of a tensor, of which each rank has some rows or "
                "positions: use unfold(), reshape() or indexing, or domain=1"
            )
        self._ranks = ranks
        self._name = name
        self._copies: dict[int, tuple[torch.Tensor, CopyLink]] = {}
        self.args, self.kwargs = each_tensor((args, kwargs), self._gather)

    def _gather(self, x: torch.Tensor) -> torch.Tensor:
        if not rows_of(x):
            return x
        if id(x) not in self._copies:
            self._ranks.note_gather(self._name, x)
            read = partial(self._ranks.complete, x)
            order = self._ranks.memory_order(x)
            copy = read().permute(order).contiguous().movedim(tuple(range(x.dim())), order).clone()
            self._copies[id(x)] = copy, CopyLink(x, copy, read, partial(_write, self._ranks, self._name, x))
        return self._copies[id(x)][0]

    def finish(self, results: Any) -> Any:
        """Write changes back, and return the results. Of those as high as an argument, each rank keeps its rows."""
        for copy, link in self._copies.values():
            link.write_back(copy)
        return each_tensor(results, self._own_result)

    def _own_result(self, result: torch.Tensor) -> torch.Tensor:
        for copy, link in self._copies.values():
            if result is copy:
                return link.source
            if result._base is copy:
                if not (self._name in ("reshape", "reshape_as", "flatten", "ravel") and is_slice(link.source)):
                    link.attach(self._ranks, copy)
                return result
        if result.dim() < 3 or result.layout != torch.strided or self.is_argument(result):
            return result
        for copy, link in self._copies.values():
            rows = rows_of(link.source)
            if rows and result.dim() == copy.dim() and result.shape[rows.dim] == copy.shape[rows.dim]:
                return self._ranks.mark(self._ranks.own_part(rows, result).clone(), rows)
        return result

    def is_argument(self, result: torch.Tensor) -> bool:
        """Whether the call has returned one of its whole arguments, as after a change in place."""
        return any(result is x for x in tensors_in((self.args, self.kwargs)))


def _write(ranks: RowRanks, name: str, source: torch.Tensor, copy: torch.Tensor) -> None:
    if copy.shape != whole_shape(source):
        raise ModelError(f"with domain=..., {name} cannot change the shape of a tensor in place: create a new tensor")
    source.copy_(ranks.aligned(rows_of(source), copy))
