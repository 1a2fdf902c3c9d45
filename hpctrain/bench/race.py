"""Fair comparison of implementations: measured in turns, so that other load on the machine affects all alike."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from hpctrain.comm.communicator import Communicator

TURN_SECONDS = 0.01
"""A turn repeats calls for about this long, so that the resolution of the clock and the common start matter little."""
MOST_CALLS = 500
FEWEST_ROUNDS = 3
QUICK_SECONDS = 0.005
"""Operations that take less time are called a few times more before their time is estimated."""


@dataclass(frozen=True)
class Time:
    """How long one call took.

    Attributes:
        seconds: the median over turns of the slowest rank's.
        uncertainty: standard error of that median as a share of it, from the quartiles.
        turns: how many.
    """

    seconds: float
    uncertainty: float
    turns: int

    @classmethod
    def of(cls, samples: list[float]) -> Time:
        """From the seconds of the slowest rank in each turn, at least two."""
        median = statistics.median(samples)
        first, _, third = statistics.quantiles(samples, method="inclusive")
        error = 1.2533 * (third - first) / 1.349 / len(samples) ** 0.5  # as if the samples were normally distributed
        return cls(median, error / median, len(samples))


def race(
    comm: Communicator, contenders: Mapping[str, Callable[[], object]], repeats: int, budget_seconds: float
) -> dict[str, Time]:
    """The time of each contender; each must have been called before, for its set-up. All ranks must call it.

    There are `repeats` rounds, fewer (at least FEWEST_ROUNDS) if they would take longer than `budget_seconds`. Every
    contender runs once in each round; the order rotates.
    """
    guesses = _slowest(comm, [[_turn(comm, call, 1)] for call in contenders.values()])
    calls = [5 if seconds < QUICK_SECONDS else 1 for [seconds] in guesses]
    guesses = _slowest(comm, [[_turn(comm, call, n)] for call, n in zip(contenders.values(), calls, strict=True)])
    calls = [max(1, min(MOST_CALLS, int(TURN_SECONDS / seconds))) for [seconds] in guesses]
    round_seconds = sum(n * seconds for n, [seconds] in zip(calls, guesses, strict=True))
    rounds = max(FEWEST_ROUNDS, int(min(repeats, budget_seconds / round_seconds)))
    entries = list(zip(contenders.values(), calls, range(len(calls)), strict=True))
    samples: list[list[float]] = [[] for _ in entries]
    for number in range(rounds):
        first = number % len(entries)
        for call, n, index in entries[first:] + entries[:first]:
            samples[index].append(_turn(comm, call, n))
    return {name: Time.of(times) for name, times in zip(contenders, _slowest(comm, samples), strict=True)}


def _turn(comm: Communicator, call: Callable[[], object], times: int) -> float:
    """Seconds of one call on this rank, all ranks starting together."""
    comm.barrier()
    start = time.perf_counter()
    for _ in range(times):
        call()
    return (time.perf_counter() - start) / times


def _slowest(comm: Communicator, mine: list[list[float]]) -> list[list[float]]:
    """For each algorithm and round the seconds of the slowest rank, on all ranks."""
    everybody = comm.gather_objects(mine)
    return [[max(times) for times in zip(*turns, strict=True)] for turns in zip(*everybody, strict=True)]
