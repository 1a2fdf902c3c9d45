"""Where a model is cut into chunks: the boundaries between its blocks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from heapq import nsmallest
from itertools import accumulate, pairwise
from math import inf
from typing import NamedTuple

from hpctrain.base.formatting import count
from hpctrain.errors import SettingsError
from hpctrain.layout.layer_exchanges import LayerExchange
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.simulate import Times, peak_activations, simulation_of

_MOST_KEPT = 50  # maximum number of cuts kept for the same blocks and number of chunks
_EFFORT = 10_000  # approximate number of cuts examined for each chunk
_MOST_EXAMINED = 5_000_000  # chunks times blocks squared; beyond, chunks only get equal times
_MOST_SIMULATED = 300_000  # instructions, of all candidates together
_SLACK = 2.0  # maximum time of a chunk, relative to the mean of a stage or to the longest block

Message = Callable[[float], float]
"""Seconds that a message takes from one stage to the next, given its bytes."""


@dataclass(frozen=True)
class BlockCost:
    """The cost of one block of a model on a rank, for one micro-batch.

    Attributes:
        forward: seconds of the forward pass.
        backward_input: seconds for the gradient of its inputs.
        backward_weight: seconds for the gradient of its weights.
        output_bytes: of its outputs.
        weight_bytes: of its trained weights, 0 for a block without any. Their gradients need as many.
        optimizer_bytes: of the optimizer state for them.
        saved_bytes: of what its forward pass keeps for the backward pass.
        update: seconds of the optimizer's step, once for all micro-batches.
        exchanges: between the ranks that compute this block together, in the forward and in the backward pass. The
            seconds above do not include them.
        spread: repeated timings gave at least and at most this many times the seconds above.
        frozen_bytes: of its other weights.
    """

    forward: float
    backward_input: float
    backward_weight: float
    output_bytes: float = 0.0
    weight_bytes: float = 1.0
    optimizer_bytes: float = 0.0
    saved_bytes: float = 0.0
    update: float = 0.0
    exchanges: tuple[Sequence[LayerExchange], Sequence[LayerExchange]] = ((), ())
    spread: tuple[float, float] = (1.0, 1.0)
    frozen_bytes: float = 0.0

    @property
    def held_bytes(self) -> float:
        """Of all its weights."""
        return self.weight_bytes + self.frozen_bytes

    @property
    def seconds(self) -> float:
        """Seconds of all passes."""
        return self.forward + self.backward_input + self.backward_weight

    def taking(self, times: float) -> BlockCost:
        """The same cost with its seconds multiplied by this factor."""
        return replace(
            self,
            forward=times * self.forward,
            backward_input=times * self.backward_input,
            backward_weight=times * self.backward_weight,
            update=times * self.update,
        )

    def kept_bytes(self, micro_batches: float) -> float:
        """Memory, including the activations of this number of micro-batches."""
        return self.held_bytes + self.weight_bytes + self.optimizer_bytes + micro_batches * self.saved_bytes


def chunk_ranges(num_blocks: int, cut: Sequence[int], num_chunks: int) -> list[range]:
    """The blocks of each chunk; `cut` has the first block of each chunk except the first, in rising order.

    Raises SettingsError if this does not give `num_chunks` chunks of at least one block each.
    """
    if num_chunks > num_blocks:
        raise SettingsError(
            f"the model has {count(num_blocks, 'block')}, but the pipeline needs {num_chunks} parts: use fewer "
            "stages, or a deeper model"
        )
    if len(cut) != num_chunks - 1 or any(first >= num_blocks for first in cut):
        raise SettingsError(
            f"parallel.cut={list(cut)} needs a pipeline of {len(cut) + 1} parts and a model of more than "
            f"{max(cut, default=0)} blocks, but this one has {num_chunks} parts and {num_blocks} blocks: use "
            f"{num_chunks - 1} numbers from 1 to {num_blocks - 1}, or parallel.cut=auto"
        )
    edges = [0, *cut, num_blocks]
    return [range(first, last) for first, last in pairwise(edges)]


def cut_evenly(work: Sequence[float], num_weights: Sequence[int], num_chunks: int) -> list[int]:
    """The cut with about as much work in each chunk, given the work of each block: the sum of the squares is minimal.

    As many chunks as possible have weights, because every stage needs some. Raises SettingsError for a model with too
    few blocks.
    """
    num_blocks, upto = len(work), [0.0, *accumulate(work)]
    chunk_ranges(num_blocks, range(1, num_chunks), num_chunks)
    if num_chunks * num_blocks**2 > _MOST_EXAMINED:
        return _by_shares(work, num_weights, num_chunks)
    # by the number of blocks in the chunks so far
    best: dict[int, tuple[int, float, tuple[int, ...]]] = {0: (0, 0.0, ())}
    for chunk in range(1, num_chunks + 1):
        best = {
            end: min(
                (without + (not any(num_weights[begin:end])), squares + (upto[end] - upto[begin]) ** 2, (*cut, end))
                for begin, (without, squares, cut) in best.items()
                if begin < end
            )
            for end in range(chunk, num_blocks - num_chunks + chunk + 1)
        }
    return list(best[num_blocks][2][:-1])


def times_of(costs: Sequence[BlockCost], chunks: Sequence[range], message: Message) -> Times:
    """The times of chunks, given by their blocks; `message` is the time of a message between stages."""
    parts = [[costs[index] for index in chunk] for chunk in chunks]
    return Times(
        forward=[sum(its.forward for its in part) for part in parts],
        backward_input=[sum(its.backward_input for its in part) for part in parts],
        backward_weight=[sum(its.backward_weight for its in part) for part in parts],
        message=[message(part[-1].output_bytes) for part in parts[:-1]],
    )


def fastest_cut(
    costs: Sequence[BlockCost], schedule: Schedule, message: Message, memory_bytes: float = inf
) -> list[int]:
    """The cut with the shortest simulated step of a lowered schedule.

    Each stage gets some weights, and needs at most `memory_bytes`, if such a cut exists. A dynamic programme over the
    boundaries between blocks finds a few candidates, which are simulated.

    Raises SettingsError for a model with too few blocks.
    """
    num_blocks, num_chunks = len(costs), schedule.placement.num_chunks
    chunk_ranges(num_blocks, range(1, num_chunks), num_chunks)

    def step_seconds(cut: tuple[int, ...]) -> float:
        times = times_of(costs, chunk_ranges(num_blocks, cut, num_chunks), message)
        return simulation_of(schedule).run(times).makespan

    with_weights, cuts = sum(cost.held_bytes > 0 for cost in costs), []
    if with_weights >= schedule.placement.num_stages:
        if num_chunks * num_blocks**2 > _MOST_EXAMINED:
            return _by_shares([cost.seconds for cost in costs], [cost.held_bytes for cost in costs], num_chunks)
        cuts = _balanced_cuts(costs, schedule, message, memory_bytes) or _balanced_cuts(costs, schedule, message, inf)
    if not cuts:
        raise SettingsError(
            f"only {with_weights} of {num_blocks} blocks of the model have weights, too few for a pipeline of "
            f"{schedule.placement.num_stages} stages: use fewer stages, or a deeper model"
        )
    best = cuts[: 1 + _MOST_SIMULATED // sum(map(len, schedule.instructions))]
    fastest = min(best, key=step_seconds) if len(best) > 1 else best[0]
    return list(fastest)


def _by_shares(work: Sequence[float], weights: Sequence[float], num_chunks: int) -> list[int]:
    """For very many blocks: each chunk begins where an equal share of the work does, if possible with weights."""
    upto = [0.0, *accumulate(work)]
    places = [block for block, number in enumerate(weights) if number][1:]
    places = places if len(places) >= num_chunks - 1 else [*range(1, len(work))]
    middles = [(upto[block] + upto[block + 1]) / 2 for block in places]
    cut, taken = [], 0
    for chunk in range(1, num_chunks):
        nearest = bisect_left(middles, upto[-1] * chunk / num_chunks)
        taken = min(max(taken, nearest), len(places) - (num_chunks - chunk)) + 1
        cut.append(places[taken - 1])
    return cut


class _Partial(NamedTuple):
    """The first chunks of a cut.

    Attributes:
        estimate: approximate seconds of the step, if the rest is cut evenly.
        cut: the block after each of these chunks.
        seconds: of each stage, for a micro-batch.
        num_bytes: of each stage.
        trained: the stages that have weights.
        largest: seconds of the largest chunk, for a micro-batch.
        messages: seconds from the first of these chunks to the one after them.
    """

    estimate: float
    cut: tuple[int, ...]
    seconds: tuple[float, ...]
    num_bytes: tuple[float, ...]
    trained: frozenset[int]
    largest: float
    messages: float


def _balanced_cuts(
    costs: Sequence[BlockCost], schedule: Schedule, message: Message, memory_bytes: float
) -> list[tuple[int, ...]]:
    """Cuts with balanced work on all stages; each stage has weights, and fits into memory.

    A step takes about as long as its busiest stage computes, or as one micro-batch for each stage needs to pass through
    the pipeline; plus the time to fill the pipeline.
    """
    placement, num_blocks = schedule.placement, len(costs)
    num_stages, num_kept = placement.num_stages, max(2, min(_MOST_KEPT, _EFFORT // num_blocks**2))
    upto = [0.0, *accumulate(its.seconds for its in costs)]
    sending = [message(its.output_bytes) for its in costs]
    most = _SLACK * max(upto[-1] / num_stages, max(its.seconds for its in costs) + 2 * max(sending))
    nothing = (0.0,) * num_stages
    partial = {0: [_Partial(0.0, (), nothing, nothing, frozenset(), 0.0, 0.0)]}  # by the number of their blocks
    for chunk, stage in enumerate(placement.stages):
        later = placement.stages[chunk + 1 :]
        left = [later.count(its) for its in range(num_stages)]
        of_stage = replace(schedule, instructions=(schedule.instructions[stage],))
        (in_flight,) = peak_activations(of_stage, [other == chunk for other in range(placement.num_chunks)])
        bytes_upto = [0.0, *accumulate(its.kept_bytes(in_flight) for its in costs)]
        longer: dict[int, list[_Partial]] = {}
        for begin, cuts in partial.items():
            for end in range(begin + 1, num_blocks - len(later) + 1) if later else [num_blocks]:
                own, own_bytes = upto[end] - upto[begin], bytes_upto[end] - bytes_upto[begin]
                if own > most and later:
                    break
                has_weights = any(its.held_bytes for its in costs[begin:end])
                share = (upto[-1] - upto[end]) / max(len(later), 1)
                for cut in cuts:
                    seconds, num_bytes = _added(cut.seconds, stage, own), _added(cut.num_bytes, stage, own_bytes)
                    trained = cut.trained | {stage} if has_weights else cut.trained
                    if num_bytes[stage] > memory_bytes or not (left[stage] or stage in trained):
                        continue
                    busiest = max(each + share * more for each, more in zip(seconds, left, strict=True))
                    largest, messages = max(cut.largest, own), cut.messages + sending[end - 1]
                    busiest = max(busiest, (upto[-1] + 2 * messages) / num_stages)
                    estimate = schedule.micro_batches * busiest + num_stages * max(largest, share) + 2 * messages
                    its = _Partial(estimate, (*cut.cut, end), seconds, num_bytes, trained, largest, messages)
                    longer.setdefault(end, []).append(its)
        partial = {end: nsmallest(num_kept, cuts) for end, cuts in longer.items()}
    return [its.cut[:-1] for its in partial.get(num_blocks, [])]


def _added(numbers: tuple[float, ...], place: int, number: float) -> tuple[float, ...]:
    return (*numbers[:place], numbers[place] + number, *numbers[place + 1 :])
