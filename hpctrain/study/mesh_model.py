"""Cost model of a step for ranks that share a model: simulates its schedule, with the block times measured by runs.

    step  =  scale x (passes of the schedule, sums of gradients, update, overhead)

Passes of a micro-batch of n samples take a + b n seconds for each block, by runs with several sizes; links are those
that runs have timed. `costs/mesh_step.py` puts them together, as for `python -m hpctrain.plan`. The scale is how many
times as long the measured steps took: ranks share caches and memory, and wait for each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import ceil
from statistics import median

import numpy as np

from hpctrain.costs.cost_model import Case, StepTime
from hpctrain.costs.links import Link, Links
from hpctrain.costs.mesh_step import MeshStep
from hpctrain.costs.timed_model import TimedModel
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.layout.schedules.cut import BlockCost, chunk_ranges
from hpctrain.parallel.plan import Plan, micro_batches_of, schedule_of
from hpctrain.study.least_squares import nonnegative

_PASSES = ("forward", "backward_input", "backward_weight")


@dataclass(frozen=True)
class TimedRun:
    """The timed model of a run on a mesh.

    Attributes:
        parallel: the section [parallel] of its job, as JSON.
        shares_memory: whether ranks of a node had one copy of the weights.
        model: as it was timed.
        accumulate: the setting of the job.
    """

    parallel: str
    shares_memory: bool
    model: TimedModel
    accumulate: int = 1


@dataclass(frozen=True)
class MeshModel:
    """Implements `StepModel`.

    Attributes:
        runs: of the same job, with one or several sizes of micro-batches.
        links: between ranks.
        scale: see above.
    """

    runs: tuple[TimedRun, ...]
    links: Links
    scale: float = 1.0

    @classmethod
    def fit(cls, runs: Sequence[tuple[Case, float, Sequence[TimedRun]]]) -> MeshModel:
        """Fit to cases, the measured seconds of a step for each, and the costs of the model measured by their runs."""
        timed = tuple(its for _, _, found in runs for its in found)
        model = cls(timed, _links([its.model.links for its in timed]))
        ratios = [seconds / model.step(case).seconds for case, seconds, _ in runs]
        return replace(model, scale=median(ratios))

    def step(self, case: Case) -> StepTime:
        """The time of a step. Raises SettingsError if it needs a link that no run has timed."""
        if case.allocation.num_nodes > 1 and self.links.between is None:
            raise SettingsError("no run used several nodes: measure one that does, or name the link between nodes")
        parts = _step(self.runs, self.links, case)
        return StepTime(*(self.scale * its for its in parts))

    def on_link(self, link: Link) -> MeshModel:
        """The same model with another link between nodes."""
        return replace(self, links=replace(self.links, between=link))


@lru_cache(maxsize=4096)  # the same for all models that are fitted to resampled steps
def _step(runs: tuple[TimedRun, ...], links: Links, case: Case) -> tuple[float, ...]:
    """The fields of a `StepTime`, for a scale of 1."""
    first, place = runs[0], case.allocation
    parallel = Parallel.model_validate_json(first.parallel).model_copy(update={"data": 0, **dict(case.mesh)})
    mesh = Plan.fit(parallel, place.world_size)
    stages = mesh.axes["pipeline"]
    passes = micro_batches_of(parallel, stages) if stages > 1 else first.accumulate
    # With fewer samples than micro-batches, some of these are empty and take no time.
    schedule = schedule_of(parallel, stages, min(passes, ceil(case.batch_per_rank)))
    blocks = _blocks([its.model for its in runs], -(-case.batch_per_rank // schedule.micro_batches))
    step = MeshStep(
        mesh,
        place.local_size,
        schedule,
        chunk_ranges(len(blocks), first.model.chunk_ends[:-1], schedule.placement.num_chunks),
        blocks,
        case.strategy,
        first.shares_memory,
        links,
        ranks_at_once=place.local_size / place.ranks_per_core,
        sums_centrally=parallel.tensor_communication != "distributed",
        overhead=median(its.model.overhead for its in runs),
    )
    waiting = step.timeline.makespan * step.timeline.bubble
    computing = step.pass_seconds - waiting - step.exchange_seconds + step.update_seconds
    return computing, waiting, step.exchange_seconds + step.sync_seconds, 0.0, step.overhead_seconds


def _blocks(models: Sequence[TimedModel], num_samples: float) -> list[BlockCost]:
    """The cost of each block for a micro-batch of this number of samples."""
    sizes = np.array([its.num_samples for its in models], float)
    rows = np.column_stack([np.full(len(sizes), len({*sizes}) > 1), sizes])
    found = []
    for timings in zip(*(its.blocks for its in models), strict=True):
        first, growth = timings[0], num_samples / models[0].num_samples
        seconds = {}
        for name in _PASSES:
            taken = np.array([getattr(its, name) for its in timings])
            least = taken.max() * 1e-6 or 1.0  # used for a block without work in this pass
            weights = 1 / np.maximum(taken, least)
            row_weights = weights[:, None]
            of_pass, of_sample = nonnegative(rows * row_weights, taken * weights)
            seconds[name] = float(of_pass + of_sample * num_samples)
        found.append(
            replace(
                first,
                **seconds,
                output_bytes=growth * first.output_bytes,
                saved_bytes=growth * first.saved_bytes,
                update=median(its.update for its in timings),
                exchanges=tuple(
                    tuple(replace(each, num_bytes=growth * each.num_bytes) for each in its) for its in first.exchanges
                ),
            )
        )
    return found


def _links(timed: Sequence[Links]) -> Links:
    """The median for each level."""

    def middle(links: Sequence[Link | None]) -> Link | None:
        known = [its for its in links if its]
        if not known:
            return None
        alpha, beta, overhead = map(median, zip(*((its.alpha, its.beta, its.overhead) for its in known), strict=True))
        return Link(alpha, beta, overhead=overhead)

    return Links(*(middle([getattr(its, name) for its in timed]) for name in ("messages", "shared", "between")))
