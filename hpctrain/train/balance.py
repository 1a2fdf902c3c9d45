"""Load balancing: ranks that need longer for a sample compute fewer samples, and the run reports why they are slow.

With an all-reduce in each step, all ranks take equally long for a step. So speeds are measured by a rank's own time,
without communication, which includes waiting for others.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import fmean, median_low
from typing import Any

import numpy as np

from hpctrain.data.loader import Loader
from hpctrain.launch.cores import RunQueue, throttled_seconds
from hpctrain.layout.blocks import proportional_blocks
from hpctrain.parallel.plan import Plan
from hpctrain.run.timing.step_timer import StepTimer

CAUSES: Mapping[str, str] = {
    "compute": "its processor computes more slowly",
    "cpu_limit": "the CPU limit of its control group stops it",
    "other_programs": "other programs run on its core",
    "data": "it waits for its data",
    "rest": "it has more to do between two batches",
}
"""The parts of a rank's own time, and the message if a rank needs longer for one."""
SLOW = 1.25
"""A rank is slow if it takes this many times as long as most ranks for the same work."""
_MOST_NAMED = 4
_NONE = -1  # the replica of a rank that only serves
_WARM_UP_STEPS = 3
_LEAST_STEPS = 10  # fewer are too noisy; a CPU limit, for instance, stops a process every 100 ms
_STEPS_IN_EPOCH = 20  # number of steps until the first adjustment within an epoch; doubled each time


@dataclass(frozen=True)
class RankTimes:
    """How one rank spent some steps.

    Attributes:
        host: where it runs.
        replica: which share of a batch it computes; ranks that hold parts of one model compute the same share.
        part: of the model that it holds: its place on the axes that divide the model.
        steps, samples: that it computed.
        own: seconds by `CAUSES`.
        communication: seconds, including waiting for others.
    """

    host: str
    replica: int
    part: tuple[int, ...]
    steps: float
    samples: float
    own: Mapping[str, float]
    communication: float

    def with_half_of(self, earlier: RankTimes | None) -> RankTimes:
        """Average with older times, so that a single disturbance has less effect."""
        if earlier is None:
            return self
        return replace(
            self,
            steps=self.steps + earlier.steps / 2,
            samples=self.samples + earlier.samples / 2,
            own={cause: its + earlier.own[cause] / 2 for cause, its in self.own.items()},
            communication=self.communication + earlier.communication / 2,
        )

    def seconds_for(self, samples: float) -> dict[str, float]:
        """Seconds of a step with this number of samples, by cause. Other parts of a step do not depend on it."""
        times = samples / max(self.samples, 1)
        return {cause: its / self.steps if cause == "rest" else its * times for cause, its in self.own.items()}


class Balance:
    """Divides each batch in proportion to the speeds of the ranks. All ranks of the world create one."""

    def __init__(self, plan: Plan, loader: Loader, batch_size: int, timer: StepTimer) -> None:
        """`loader` reads this rank's share of batches of `batch_size`."""
        axis, shared_by = plan.axes["data"], plan.axes["domain"].size
        self._world = plan.world
        self._replica = axis.rank // shared_by if axis.rank < plan.num_readers else _NONE
        self._part = tuple(plan.axes[name].rank for name in ("pipeline", "tensor", "domain"))
        self._loader = loader
        self._batch_size = batch_size
        self._timer = timer
        with suppress(OSError):
            timer.run_queue = RunQueue()
        self._reported: set[tuple[int, str]] = set()
        self._steps_to_skip = _WARM_UP_STEPS
        self._most_steps = _STEPS_IN_EPOCH
        self._earlier: RankTimes | None = None
        self._speeds: Sequence[float] = ()
        self._summary: dict[str, Any] | None = None
        self._begin()

    def _begin(self) -> None:
        self._steps = self._samples = 0
        self._seconds: dict[str, float] = {}
        self._delayed, self._throttled = dict(self._timer.delayed_seconds), throttled_seconds()

    def add(self, seconds: Mapping[str, float], samples: int) -> None:
        """Add one step: the seconds of its sections, and this rank's samples."""
        if self._steps_to_skip:
            self._steps_to_skip -= 1
            if not self._steps_to_skip:
                self._begin()
            return
        self._steps += 1
        self._samples += samples
        for name, elapsed in seconds.items():
            self._seconds[name] = self._seconds.get(name, 0.0) + elapsed

    @property
    def is_due(self) -> bool:
        """Whether to call `adjust` before the epoch ends.

        This becomes less frequent, because the loader restarts each time.
        """
        return self._steps >= self._most_steps

    def adjust(self, note: Callable[[str], None]) -> None:
        """Divide future batches according to the measurements since the last time. All ranks.

        After only a few steps, it continues measuring. `note` is called once for each slow rank, with the cause.
        """
        if self._steps < _LEAST_STEPS:
            return
        if self.is_due:
            self._most_steps *= 2
        ranks = self._measure()
        self._speeds = speeds_of(ranks)
        self._loader.share_by(self._speeds)
        slow = {rank: its for rank, its in slow_ranks(ranks).items() if (rank, its[0]) not in self._reported}
        if slow:
            note(in_words(ranks, slow, self._shares()))
        self._reported |= {(rank, cause) for rank, (cause, _) in slow.items()}
        self._begin()

    def report(self) -> dict[str, Any]:
        """The newest steps, for summary.json. All ranks."""
        if self._steps >= _LEAST_STEPS:
            self._measure()
        return {"balance": self._summary}

    def _shares(self) -> list[int]:
        """Samples of a batch for each replica, according to the known speeds."""
        return [cut.stop - cut.start for cut in proportional_blocks(self._batch_size, self._speeds)]

    def _measure(self) -> list[RankTimes]:
        """Times of all ranks that compute samples."""
        self._earlier = self._times().with_half_of(self._earlier)
        ranks = [its for its in self._world.comm.gather_objects(self._earlier) if its.replica != _NONE]
        self._speeds = self._speeds or [1.0] * (1 + max(its.replica for its in ranks))
        self._summary = summary_of(ranks, self._shares())
        return ranks

    def _times(self) -> RankTimes:
        seconds = self._seconds
        delayed = {
            name: min(total - self._delayed[name], seconds[name]) for name, total in self._timer.delayed_seconds.items()
        }
        without_core = sum(delayed.values())
        stopped = min(throttled_seconds() - self._throttled, without_core)
        own = {
            "compute": seconds["compute"] - delayed["compute"],
            "cpu_limit": stopped,
            "other_programs": without_core - stopped,
            "data": seconds["data"] - delayed["data"],
            "rest": seconds["optimizer"] + seconds["other"],
        }
        return RankTimes(
            host=socket.gethostname(),
            replica=self._replica,
            part=self._part,
            steps=self._steps,
            samples=self._samples,
            own=own,
            communication=seconds["communication"],
        )


def speeds_of(ranks: Sequence[RankTimes]) -> list[float]:
    """Samples per second of each replica, given by its slowest rank without the time spent waiting."""
    speeds = [np.inf] * (1 + max(its.replica for its in ranks))
    for its in ranks:
        speeds[its.replica] = min(speeds[its.replica], max(its.samples, 1) / max(sum(its.own.values()), 1e-9))
    return speeds


def slow_ranks(ranks: Sequence[RankTimes]) -> dict[int, tuple[str, float]]:
    """For each slow rank, the main cause, and the ratio of its time to that of most ranks.

    Ranks are compared with those that hold the same part of the model, because the stages of a pipeline have different
    work.
    """
    samples = fmean(its.samples / its.steps for its in ranks)
    peers: dict[tuple[int, ...], dict[int, dict[str, float]]] = {}
    for rank, its in enumerate(ranks):
        peers.setdefault(its.part, {})[rank] = its.seconds_for(samples)
    slow = {}
    for each in peers.values():
        usual = median_low(sum(its.values()) for its in each.values())
        usual_by_cause = {cause: median_low(its[cause] for its in each.values()) for cause in CAUSES}
        for rank, seconds in each.items():
            if sum(seconds.values()) > SLOW * usual:
                cause = max(CAUSES, key=lambda cause: seconds[cause] - usual_by_cause[cause])
                slow[rank] = cause, sum(seconds.values()) / usual
    return slow


def in_words(ranks: Sequence[RankTimes], slow: Mapping[int, tuple[str, float]], shares: Sequence[int]) -> str:
    """E.g. "rank 3 (node17) takes 2.0 times as long as others for the same work: it waits for its data; ..."."""
    slowest = sorted(slow, key=lambda rank: -slow[rank][1])
    lines = [
        f"rank {rank} ({ranks[rank].host}) takes {slow[rank][1]:.1f} times as long as others for the same work: "
        f"{CAUSES[slow[rank][0]]}; it computes {shares[ranks[rank].replica]} of {sum(shares)} samples from now on"
        for rank in slowest[:_MOST_NAMED]
    ]
    return ". ".join([*lines, f"{len(slow) - _MOST_NAMED} more ranks are slow"] if len(slow) > _MOST_NAMED else lines)


def summary_of(ranks: Sequence[RankTimes], shares: Sequence[int]) -> dict[str, Any]:
    """Samples of each replica, the slow ranks, and the seconds of a step of each rank by cause.

    With an all-reduce `communication` is about the same on all ranks; the difference to the smallest one is `waiting`.
    """
    least = min(its.communication / its.steps for its in ranks)  # time of the last rank, which waited for no other
    return {
        "samples": [*shares],
        "slow_ranks": [
            {"rank": rank, "host": ranks[rank].host, "cause": cause, "times_as_long": times}
            for rank, (cause, times) in slow_ranks(ranks).items()
        ],
        "seconds": {
            **{cause: [its.own[cause] / its.steps for its in ranks] for cause in CAUSES},
            "communication": [least] * len(ranks),
            "waiting": [its.communication / its.steps - least for its in ranks],
        },
    }
