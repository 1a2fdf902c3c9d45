"""Votes of the ranks to stop or to save a checkpoint, and sums of metrics, which travel in the same messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import isfinite

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.parallel.data.execution_mode import ExecutionMode
from hpctrain.parallel.step import MetricSums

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

    def __bool__(self) -> bool:
        return self.stop or self.save or self.end


@dataclass(frozen=True)
class AgreedVotes:
    """The sums over the ranks that are known by now; if ranks step together, over the global batch.

    Attributes:
        gradient: the sum of one number from each rank, finite if all gradients are finite.
    """

    sums: MetricSums
    votes: Votes
    gradient: float

    @property
    def has_finite_loss(self) -> bool:
        """Whether the losses of the ranks that step together with this one are finite."""
        return are_losses_finite(self.sums.metrics)

    @property
    def is_finite(self) -> bool:
        """Whether a step can be made, because the gradient is finite too."""
        return self.has_finite_loss and isfinite(self.gradient)


def agree(mode: ExecutionMode, sums: MetricSums, votes: Votes, gradient: float = 0.0) -> AgreedVotes:
    """Exchange sums, votes and a number that is finite if this rank's gradient is finite. Once in each step.

    All ranks that step together.
    """
    metrics, numbers = np.append(sums.array(), gradient), _array(votes)
    mode.agree(metrics, numbers)
    return AgreedVotes(sums.with_totals(metrics[:-1]), _votes(numbers), float(metrics[-1]))


def meet(mode: ExecutionMode, step: int, votes: Votes) -> tuple[int, Votes]:
    """The step at whose end all ranks wait for each other, and the votes of all.

    All ranks; see `ExecutionMode.meet`.
    """
    numbers = _array(votes)
    return mode.meet(step, numbers), _votes(numbers)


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


def _array(votes: Votes) -> np.ndarray:
    return np.array([votes.stop, votes.save, votes.end], np.float64)


def _votes(numbers: np.ndarray) -> Votes:
    return Votes(*(numbers > 0).tolist())


def are_losses_finite(sums: Mapping[str, float]) -> bool:
    """Other metrics need not be, such as a ratio of zeros."""
    return all(isfinite(total) for name, total in sums.items() if name.endswith("loss"))
