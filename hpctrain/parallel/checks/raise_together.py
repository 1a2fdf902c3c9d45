"""`raise_together`: a refusal on some ranks becomes the same error on all."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import ModelError

T = TypeVar("T")


def raise_together(group: Group | None, work: Callable[[], T]) -> T:
    """The result of `work`; if it raises ModelError on some ranks, all raise that of the first. All ranks, if any."""
    if group is None:
        return work()
    results, message = [], ""
    try:
        results.append(work())
    except ModelError as error:
        message = str(error)
    messages = group.comm.gather_objects(message)
    if first := next(filter(None, messages), ""):
        ranks = [rank for rank, other in enumerate(messages) if other == first]
        problem = ModelError(first if len(ranks) == len(messages) else f"{named(ranks)}: {first}")
        problem.is_everywhere = True
        raise problem
    return results[0]
