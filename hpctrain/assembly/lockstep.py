"""Checks that the ranks which divide layers are at the same point of the user's program.

They meet in every layer, in sums that only have a size. So a rank that has caught an exception, or has taken a branch
of its own, would add its numbers to those of another pass, or of other weights.
"""

from __future__ import annotations

import numpy as np

from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.errors import ModelError

_ADVICE = (
    "All ranks that divide a model must compute the same. Use weights and hooked activations on all of them, as in "
    "`norm = p.norm()` or `copy = p.detach().clone()` before `if rank == 0:`, or inside `with "
    "hpctrain.consensus(model):`. Do not continue after an exception that only some of them had"
)


def require_in_step(group: Group, action: str, flag: bool = False) -> bool:
    """Raise ModelError unless all ranks are about to do this `action`. Returns whether any of them has set `flag`."""
    recorder, own = group.calls.recorder, fingerprint(action)
    numbers = np.array([own, ~own, flag], np.int64).view(np.uint64)  # a dtype that no other comparison has
    try:
        largest, inverted_smallest, is_set = group.all_reduce(numbers, Op.MAX).view(np.int64).tolist()
    except DifferentCallsError as error:
        raise _out_of_step(group, action) from error
    if largest != ~inverted_smallest:
        actions = listed_by_rank(group.gather_by_world_rank(_after_failure(group, action)).items())
        raise ModelError(f"ranks are at different points of the program: {actions}. {_ADVICE}")
    recorder.failure = recorder.failure if group.calls.world_ranks == [group.world_rank] else ""  # nobody has met it
    return bool(is_set)


def left_behind(group: Group, action: str) -> ModelError:
    """The error for a rank in a pass that another one has left. That one prints its own first, with the cause."""
    error = _out_of_step(group, action)
    error.is_consequence = True
    return error


def _out_of_step(group: Group, action: str) -> ModelError:
    """The error for a rank whose `action` has met another collective."""
    others = [rank for rank in group.calls.world_ranks if rank != group.world_rank]
    return ModelError(
        f"rank {group.world_rank} is in {_after_failure(group, action)}, but "
        f"{'rank' if len(others) == 1 else 'one of the ranks'} {', '.join(map(str, others))} is not. {_ADVICE}"
    )


def note_failure(group: Group, where: str, error: BaseException | None = None) -> None:
    """Remember an exception that the user may catch, for the message if other ranks then wait for this one."""
    recorder = group.calls.recorder
    cause = f"{type(error).__name__}: {error}".partition("\n")[0][:200] if error else "an exception"
    if error or not recorder.failure:
        recorder.failure = f"{cause} in {where}"


def _after_failure(group: Group, action: str) -> str:
    failure = group.calls.recorder.failure
    return f"{action}, after {failure}" if failure else action
