"""Votes of the ranks to stop or to save a checkpoint, and sums of metrics, which travel in the same messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import isfinite, nan
from typing import NamedTuple
from zlib import crc32

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.parallel.data.execution_mode import ExecutionMode
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.run.loading.batch_source import other_batches_error

MOST_VALUES = 60
"""In one call of `run.step`."""

_NUM_FACTS = 8  # that precede the values in the message of `agree_on_step`: three votes, the weight and four checks
_SECONDS_BETWEEN_VOTES = 1.0


@dataclass(frozen=True)
class Votes:
    """Requests that all ranks follow as soon as one of them votes for it.

    Attributes:
        stop: training was asked to stop.
        save: a save is due, or one in the background can go on.
        end: `run.stop()` has completed the training.
    """

    stop: bool = False
    save: bool = False
    end: bool = False

    LENGTH = 3

    def __bool__(self) -> bool:
        return self.stop or self.save or self.end

    def array(self) -> np.ndarray:
        """`LENGTH` numbers for a sum over ranks."""
        return np.array([self.stop, self.save, self.end], np.float64)

    @classmethod
    def of(cls, sums: np.ndarray) -> Votes:
        """The votes of all ranks, from the sum of their arrays."""
        stop, save, end = sums.tolist()
        return cls(stop > 0, save > 0, end > 0) if stop or save or end else NO_VOTES


NO_VOTES = Votes()
"""Those of nearly every step. `StepEnd.votes` and `Votes.of` return this object for them."""


@dataclass
class AgreedVotes:
    """The sums over the ranks that are known by now; if ranks step together, over the global batch.

    Attributes:
        gradient: the sum of one number from each rank, finite if all gradients are finite.
        flags: the sums of those that were passed.
        has_finite_loss: whether the losses of the ranks that step together with this one are finite.
        is_finite: whether a step can be made, because the gradient is finite too.
    """

    sums: MetricSums
    votes: Votes
    gradient: float
    flags: Sequence[float] = ()

    def __post_init__(self) -> None:
        self.has_finite_loss = are_losses_finite(self.sums.metrics)
        self.is_finite = self.has_finite_loss and isfinite(self.gradient)


def agree(
    mode: ExecutionMode, sums: MetricSums, votes: Votes, gradient: float = 0.0, flags: Sequence[bool] = ()
) -> AgreedVotes:
    """Exchange sums, votes and a number that is finite if this rank's gradient is finite. Once in each step.

    All ranks that step together; only if these are all, they may pass `flags`.
    """
    metrics = np.array([*sums.array().tolist(), gradient], np.float64)
    numbers = np.array([votes.stop, votes.save, votes.end, *flags], np.float64)
    # With an asynchronous strategy, only a single rank passes flags. They must not count as votes to meet.
    mode.agree(metrics, numbers if mode.together else numbers[: Votes.LENGTH])
    of_votes, of_flags = numbers[: Votes.LENGTH], numbers[Votes.LENGTH :].tolist()
    return AgreedVotes(sums.with_totals(metrics[:-1]), Votes.of(of_votes), float(metrics[-1]), of_flags)


class AgreedStep(NamedTuple):
    """The result of `agree_on_step`."""

    means: dict[str, float]
    votes: Votes
    has_read_together: bool  # no rank has read from a loader alone


def agree_on_step(
    world: Group, values: Mapping[str, float], weight: int, votes: Votes, batch_checksums: Sequence[int] = ()
) -> AgreedStep:
    """The one message at the end of a script's step or epoch. Each rank's `values` count with its `weight`.

    `batch_checksums` has a number for each loader that the step has read from. All ranks. Raises ModelError if they
    pass different names, and DataError if their samplers have drawn different batches.
    """
    names, names_checksum = _sorted_names(tuple(values))
    totals = [values[name] * weight for name in names] if weight else []
    length = _NUM_FACTS + len(names)

    # The same sum over ranks shows whether they agree on the names and the batches.
    drawn, num_passes = sum(batch_checksums), len(batch_checksums)
    own = [votes.stop, votes.save, votes.end, weight, names_checksum, drawn, num_passes, num_passes**2, *totals]
    numbers = np.zeros(_NUM_FACTS + MOST_VALUES)  # the message has the same length whatever a rank passes
    numbers[: len(own)] = own
    world.all_reduce(numbers, Op.SUM)
    stop, save, end, total_weight, all_names, all_drawn, all_passes, all_squares, *totals = numbers[:length].tolist()

    if all_names != names_checksum * world.size:
        raise ModelError(
            f"run.step() got {', '.join(names) or 'no values'} here, and others on another rank: pass the same "
            "names on all ranks, or use run.log() for what only rank 0 has"
        )
    has_read_together = all_passes**2 == all_squares * world.size
    if has_read_together and all_drawn != drawn * world.size:
        raise other_batches_error("the loader or its sampler")
    by_name = dict(zip(names, totals, strict=True))
    means = {name: by_name[name] / total_weight if total_weight else nan for name in values}
    return AgreedStep(means, Votes(stop > 0, save > 0, end > 0) if stop or save or end else NO_VOTES, has_read_together)


@lru_cache(maxsize=64)
def _sorted_names(names: tuple[str, ...]) -> tuple[list[str], int]:
    """With their checksum."""
    return sorted(names), crc32(" ".join(sorted(names)).encode())


def meet(mode: ExecutionMode, step: int, votes: Votes) -> tuple[int, Votes]:
    """The step at whose end all ranks wait for each other, and the votes of all.

    All ranks; see `ExecutionMode.meet`.
    """
    numbers = votes.array()
    return mode.meet(step, numbers), Votes.of(numbers)


def late_sums(mode: ExecutionMode, names: Sequence[str]) -> MetricSums:
    """The sums of other ranks' steps that `agree` has not returned yet; `names` are those of their metrics.

    All ranks, after `meet`.
    """
    sums = MetricSums.zero(names)
    metrics = np.append(sums.array(), 0.0)
    mode.add_late(metrics)
    return sums.with_totals(metrics[:-1])


class Interruption:
    """A vote, about once a second, on whether to interrupt something long, such as an evaluation.

    All ranks vote after the same part of the work: the duration of the previous parts determines when the next vote is
    due.
    """

    def __init__(self, group: Group, is_asked: Callable[[], bool]) -> None:
        """`is_asked`: returns whether this rank votes for it."""
        self._group, self._is_asked = group, is_asked
        self._start = time.perf_counter()
        self._num_done, self._next_vote = 0, 1

    def is_agreed(self) -> bool:
        """Whether to stop here.

        All ranks of the group, after each part; work of less than a second is always finished.
        """
        self._num_done += 1
        if self._num_done < self._next_vote:
            return False
        vote = np.array([time.perf_counter() - self._start, self._is_asked()])
        seconds, asked = self._group.all_reduce(vote, Op.MAX).tolist()
        self._next_vote = self._num_done + max(1, int(self._num_done * _SECONDS_BETWEEN_VOTES / seconds))
        return bool(asked) and seconds >= _SECONDS_BETWEEN_VOTES


def are_losses_finite(sums: Mapping[str, float]) -> bool:
    """Other metrics need not be, such as a ratio of zeros."""
    return not [name for name, total in sums.items() if not isfinite(total) and name.endswith("loss")]
