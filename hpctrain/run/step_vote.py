"""The one message of `run.step`: its values, the votes on stops and saves, and what ranks must agree on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from zlib import crc32

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.data.execution_mode import Synchronous
from hpctrain.parallel.step import MetricSums
from hpctrain.run.following.passes import LoaderPass
from hpctrain.run.loading.batch_source import other_batches_error
from hpctrain.run.votes import Votes, agree

MOST_VALUES = 60
"""In one call of `run.step`."""

_PLACES = [*map(str, range(MOST_VALUES))]  # a vote has the same length whatever a rank passes


class StepVote:
    """All ranks exchange it at the end of each step and each epoch of a script."""

    def __init__(self, world: Group) -> None:
        self._size = world.size
        self._all_ranks = Synchronous(world, world)

    def exchange(
        self, values: Mapping[str, float], weight: int, votes: Votes, read: Sequence[LoaderPass]
    ) -> tuple[dict[str, float], Votes]:
        """Returns the means of the values over ranks, which count with their `weight`, and the votes of all.

        `read` are the passes that the step has read from. Raises ModelError and DataError if ranks disagree.
        """
        names = sorted(values)
        checksum = crc32(" ".join(names).encode())
        drawn = sum(one.batch.checksum for one in read if one.batch)
        totals = dict.fromkeys(_PLACES, 0.0)
        if weight:
            totals.update(zip(_PLACES, (values[name] * weight for name in names), strict=False))
        totals.update(names=checksum, drawn=drawn, passes=len(read), squares=len(read) ** 2)
        agreed = agree(self._all_ranks, MetricSums(totals, weight), votes)
        sums = agreed.sums.metrics
        if sums["names"] != checksum * self._size:
            raise ModelError(
                f"run.step() got {', '.join(names) or 'no values'} here, and others on another rank: pass the same "
                "names on all ranks, or use run.log() for what only rank 0 has"
            )
        if sums["passes"] ** 2 == sums["squares"] * self._size:  # no rank has read from a loader alone
            if sums["drawn"] != drawn * self._size:
                raise other_batches_error("the sampler")
            for one in read:
                one.feed.is_shared = True
        means = dict(zip(names, agreed.sums.means().values(), strict=False))
        return {name: means[name] for name in values}, agreed.votes
