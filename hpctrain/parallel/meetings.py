"""`Meetings`: how all ranks of a pipeline learn of a refusal that only some of them have raised.

The rank that has a weight runs a line of the loop, and the others raise ModelError there. So every call that needs all
ranks begins with a short all-reduce, and a rank that raises joins the next one in the background, without waiting:

    rank 0   reads its weight ── goes on ── forward_backward(): meets ── raises, with the cause
    rank 1   raises ── meets in the background ──────────────────┘

If all ranks have raised, they are at the same point of the loop, which may go on.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError

_CAUSE = np.dtype("S800")


class Meetings:
    """Those of the ranks of one model."""

    def __init__(self, ranks: Group) -> None:
        """All ranks."""
        self._group = ranks.split(0, ranks.rank)  # a rank may be a meeting ahead of the other collectives
        self._ahead: tuple[Any, Any] | None = None  # the requests of that meeting, and of its causes
        self._cause = ""  # of a refusal on only some ranks
        self._is_silent = False

    def refuse(self, message: str) -> ModelError:
        """The error to raise on this rank, of which the others learn at their next meeting."""
        group = self._group
        if self._ahead is None and not (self._is_silent or self._cause):
            cause = f"rank {group.world_rank} has raised ModelError: {message}".encode()
            numbers = group.all_reduce_async(np.array([0, 0, 0, True, False]), Op.MAX)
            self._ahead = numbers, group.all_gather_async(np.array([cause], _CAUSE))
            group.calls.recorder.failure = f"ModelError: {message[:200]}"  # for ranks that wait elsewhere
        return ModelError(message)

    @contextmanager
    def silent(self) -> Iterator[None]:
        """Context of a step, which has its own way to end on all ranks."""
        before, self._is_silent = self._is_silent, True
        try:
            yield
        finally:
            self._is_silent = before

    def meet(self, action: str, flag: bool = False) -> tuple[bool, bool]:
        """Whether all ranks have come for this action, and whether any has set `flag`. All ranks.

        Raises ModelError, from then on, if only some have raised a refusal.
        """
        numbers = self._meet(action, flag)
        if self._cause:
            error = ModelError(
                f"this rank {action}, but {self._cause.rstrip('.')}. Not all ranks have raised it, so they may be at "
                "different points of the loop: to go on, call hpctrain.close(model) on all ranks, and distribute()"
            )
            error.is_consequence = True
            raise error
        return numbers[0] == ~numbers[1], bool(numbers[2])

    def require(self, action: str, flag: bool = False) -> bool:
        """Raise ModelError unless all ranks have come for this action. Returns whether any has set `flag`."""
        is_same, is_set = self.meet(action, flag)
        if not is_same:
            raise ModelError(
                f"this rank {action}, but another rank does something else: the stages of the model are on several "
                "ranks, so all must make this call. Only use its result under `if world.rank == 0:`"
            )
        return is_set

    def union(self, action: str, items: set[Any]) -> set[Any]:
        """The `items` of all ranks, which come for this action. If no rank has any, it costs only a meeting."""
        if not self.require(action, bool(items)):
            return set()
        return set().union(*self._group.comm.gather_objects(items))

    def _meet(self, action: str, flag: bool) -> list[int]:
        group, own = self._group, fingerprint(action)
        if self._ahead:
            (numbers, causes), self._ahead = self._ahead, None
            has_gone_on, first = numbers.wait()[4], causes.wait()[0]
            self._cause = first.decode(errors="replace") if has_gone_on else ""
            group.calls.recorder.failure = ""
        if self._cause:
            return []
        found: list[int] = group.all_reduce_async(np.array([own, ~own, flag, False, True]), Op.MAX).wait().tolist()
        if found[3]:
            self._cause = group.all_gather_async(np.empty(0, _CAUSE)).wait()[0].decode(errors="replace")
        return found

    def close(self) -> None:
        """All ranks; also after a refusal on some."""
        self._meet("calls hpctrain.close()", False)
        self._is_silent = True
        self._group.close()
