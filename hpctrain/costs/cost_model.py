"""Cost model of a training step: its seconds, from computing, communication and differences between ranks.

    slowest  =  (step + sample b + neighbour b m) c  x  E[the largest share among the ranks that are waited for]
    transfer =  sum over link levels of alpha steps + beta bytes
    step     =  slowest + data b + other + transfer - min(transfer, hidden share x slowest)

for b samples a rank, m other ranks that compute on the same machine, and c ranks that share a core. In strategies
without waiting (hogwild, asynchronous servers) a step takes the longer of two times: that of a rank alone, and that of
the servers or links for the requests of all ranks.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Protocol

import numpy as np

from hpctrain.costs.imbalance import Spread
from hpctrain.costs.links import Link
from hpctrain.costs.strategy import Strategy
from hpctrain.costs.traffic import LINK_COLUMNS, Allocation
from hpctrain.errors import SettingsError

ALPHAS = tuple(column for column, name in enumerate(LINK_COLUMNS) if name.endswith("alpha"))
BETWEEN = tuple(LINK_COLUMNS.index(name) for name in ("between.alpha", "between.beta", "queued.beta"))
_INSIDE = tuple(
    (LINK_COLUMNS.index(f"{level}.alpha"), LINK_COLUMNS.index(f"{level}.beta")) for level in ("messages", "shared")
)


@dataclass(frozen=True)
class Case:
    """A job on some ranks, to be measured or predicted.

    Attributes:
        strategy: how ranks share the work.
        allocation: how many ranks, and how many of them on a node.
        model_bytes: bytes of the weights, in the type in which they are sent.
        batch_per_rank: samples that each rank computes in a step, or that ranks which share a model compute together.
        mesh: the axes on which they share it, and their degrees, e.g. (("pipeline", 4),).
    """

    strategy: Strategy
    allocation: Allocation
    model_bytes: float
    batch_per_rank: float
    mesh: tuple[tuple[str, int], ...] = ()

    def __str__(self) -> str:
        place = self.allocation
        ranks = f"{place.world_size} rank{'s' if place.world_size > 1 else ''}"
        where = f"{ranks} on {place.num_nodes} node{'s' if place.num_nodes > 1 else ''}"
        what = "replica" if self.mesh else "rank"
        return f"{in_words(self.strategy, self.mesh)}, {where}, {self.batch_per_rank:g} samples a {what}"


def in_words(strategy: Strategy, mesh: tuple[tuple[str, int], ...]) -> str:
    """E.g. "all_reduce, pipeline(4)"."""
    return ", ".join([str(strategy), *(f"{axis}({degree})" for axis, degree in mesh)])


@dataclass(frozen=True)
class StepTime:
    """Seconds of a step by part.

    Attributes:
        compute: computing, mean over ranks.
        waiting: waiting for the slowest rank.
        communication: communication that computing does not hide.
        data: preparing batches.
        other: the remaining time of measured steps.
    """

    compute: float
    waiting: float
    communication: float
    data: float
    other: float

    @property
    def seconds(self) -> float:
        """The whole step."""
        return self.compute + self.waiting + self.communication + self.data + self.other


class StepModel(Protocol):
    """Predicts the time of a step."""

    def step(self, case: Case) -> StepTime:
        """The time of a step. Raises SettingsError if the case uses a link that was not measured."""

    def on_link(self, link: Link) -> StepModel:
        """The same model with another link between nodes."""


@dataclass(frozen=True)
class CostModel:
    """Implements `StepModel` where each rank has a whole model, for one job on one machine.

    All in seconds.

    Attributes:
        step_seconds, sample_seconds: computing of one rank, for each step and for each sample.
        neighbour_seconds: additional computing time for each sample and each other rank on the machine, since ranks
            share memory bandwidth and caches.
        data_seconds: preparing data, for each sample.
        other_seconds: the rest, for each step.
        link_seconds: seconds a step and a byte, 1-D float64, in the order of `LINK_COLUMNS`; NaN where not measured.
        hidden_share: share of the computing time that can hide communication, in strategies that overlap the two.
        spread: distribution of computing times.
    """

    step_seconds: float
    sample_seconds: float
    neighbour_seconds: float
    data_seconds: float
    other_seconds: float
    link_seconds: np.ndarray
    hidden_share: float
    spread: Spread

    def compute_seconds(self, case: Case) -> float:
        """Computing time of a step, mean over ranks."""
        batch, place = case.batch_per_rank, case.allocation
        of_sample = self.sample_seconds + self.neighbour_seconds * place.neighbours
        return (self.step_seconds + batch * of_sample) * place.ranks_per_core

    def slowest_seconds(self, case: Case) -> float:
        """Computing time of the slowest rank among those for which a rank waits."""
        ranks = case.strategy.ranks_waited_for(case.allocation.world_size)
        return self.compute_seconds(case) * self.spread.expected_largest(ranks, case.strategy.steps_between_waits)

    def transfer_seconds(self, row: np.ndarray) -> float:
        """Seconds of the traffic in `row` (`Traffic.row`).

        Raises SettingsError if the traffic uses a link that was not measured.
        """
        unknown = np.isnan(self.link_seconds) & (row > 0)
        if unknown.any():
            names = ", ".join(name for name, missing in zip(LINK_COLUMNS, unknown, strict=True) if missing)
            raise SettingsError(
                f"no measured run determines {names}: measure runs that use this link, or name a link between nodes "
                "(hpctrain/costs/links.py)"
            )
        return float(row[row > 0] @ self.link_seconds[row > 0])

    def step(self, case: Case) -> StepTime:
        """The time of a step. Raises SettingsError if the case uses a link that was not measured."""
        compute, slowest = self.compute_seconds(case), self.slowest_seconds(case)
        transfer = self.transfer_seconds(served_row(case.strategy, case.allocation, case.model_bytes))
        if case.strategy.is_free:
            own = self.transfer_seconds(own_row(case.strategy, case.allocation, case.model_bytes))
            exposed = max(own, transfer - slowest)
        else:
            exposed = max(0.0, transfer - self.hidden_share * slowest) if case.strategy.overlaps else transfer
        data = self.data_seconds * case.batch_per_rank
        return StepTime(compute, slowest - compute, exposed, data, self.other_seconds)

    def on_link(self, link: Link) -> CostModel:
        """The same model with another link between nodes; the ranks of a node share its bandwidth equally.

        Runs on one node may use only one way inside it. The other then counts as equally fast, or else as the link.
        """
        seconds = self.link_seconds.copy()
        for level, other in (_INSIDE, _INSIDE[::-1]):
            for column, other_column, of_link in zip(level, other, (link.alpha, link.beta), strict=True):
                if np.isnan(seconds[column]):
                    seconds[column] = np.nan_to_num(seconds[other_column], nan=of_link)
        seconds[list(BETWEEN)] = link.alpha, link.beta, link.beta
        return replace(self, link_seconds=seconds)


@lru_cache(maxsize=4096)
def served_row(strategy: Strategy, allocation: Allocation, model_bytes: float) -> np.ndarray:
    """`Traffic.row` of `Strategy.traffic`; not to be written into."""
    return strategy.traffic(allocation, model_bytes).row()


@lru_cache(maxsize=4096)
def own_row(strategy: Strategy, allocation: Allocation, model_bytes: float) -> np.ndarray:
    """`Traffic.row` of `Strategy.own_traffic`; not to be written into."""
    return strategy.own_traffic(allocation, model_bytes).row()
