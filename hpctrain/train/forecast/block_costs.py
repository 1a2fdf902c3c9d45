"""Measures the cost of each block of a model: blocks are created one after the other, and timed with a micro-batch.

For a model that is too large to be timed, `costs_of_shapes` estimates the costs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from statistics import median
from typing import Any

import numpy as np

from hpctrain.arrays.freed_memory import freeing_everything, returning_freed_memory
from hpctrain.arrays.library import library_of
from hpctrain.assembly.divisible import Blocks
from hpctrain.costs.timings import median_and_spread
from hpctrain.data.batch import Batch
from hpctrain.job.settings import Optimizer, Training
from hpctrain.layout.layer_exchanges import LayerExchange
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.models.model_size import BlockSize, ModelSize
from hpctrain.optim.build import slots_per_weight
from hpctrain.parallel.precision import Precision
from hpctrain.train.engines.build_engine import Build
from hpctrain.train.engines.engine import TimedEngine
from hpctrain.train.forecast.workload import Workload

_SECONDS_OF_A_BLOCK, _SECONDS_OF_A_WEIGHT = 1e-5, 1e-9  # only their ratio matters: for the cut into stages
_SECONDS = 0.3  # about so long all blocks together are timed, unless two passes of each take longer
_FEWEST_PASSES, _MOST_PASSES = 3, 25  # of each block; the first one warms up
_UPDATES = 3  # after the first, in which an optimizer takes memory
_COPIES = 4  # of the weights, such as their gradients, for which there is room where it is not short
_SHORT_SECONDS = 5e-3  # of a pass, of which what any pass takes is a part that can be seen


def measure_blocks(
    workload: Workload, blocks: Blocks, num_samples: int, splits_backward: bool, free_bytes: float = 0.0
) -> list[BlockCost]:
    """The cost of each block for a micro-batch of `num_samples`, at least one. This rank alone.

    At any time only one block with weights is in memory, together with neighbouring blocks without weights. If
    schedules do not split backward passes, `backward_input` is the whole backward pass.

    Several blocks in one chunk take less time than the sum of their separate times, because each pass has a fixed cost.
    If all blocks fit into `free_bytes` and are fast, they are also timed together, and the difference is subtracted
    from each.
    """
    # Freed arrays leave gaps that are too small for others: together more memory than a rank has for its stage.
    weight_bytes = sum(blocks.num_weights) * np.dtype(workload.training.dtype).itemsize
    is_short = _COPIES * weight_bytes > free_bytes
    memory: AbstractContextManager[object] = returning_freed_memory() if is_short else nullcontext()
    with memory:
        costs = _one_by_one(workload, blocks, num_samples, splits_backward)
    seconds, update = sum(its.seconds for its in costs), sum(its.update for its in costs)
    needed = 2 * sum(its.kept_bytes(1) for its in costs)  # a user's own model is copied
    if len(costs) == 1 or seconds > _SHORT_SECONDS * len(costs) or needed > free_bytes:
        return costs
    together, update_together = _all_together(workload, blocks, num_samples)
    of_pass = min(max(0.0, seconds - together) / len(costs), *(its.seconds for its in costs))
    of_update = min(1.0, update_together / update)
    return [replace(its.taking(1 - of_pass / its.seconds), update=of_update * its.update) for its in costs]


@freeing_everything()
def _all_together(workload: Workload, blocks: Blocks, num_samples: int) -> tuple[float, float]:
    """Seconds of a pass through all blocks, and of an update."""
    engine = _build(workload, partial(blocks.build_copy, {0: range(len(blocks.names))}, lambda exchange: None))
    engine.prepare_backward(1, False)
    whole = _Block(engine, workload.first_samples(num_samples, blocks), 0, None, is_last=True, splits_backward=False)
    return sum(whole.seconds(_SECONDS)[0]), whole.update_seconds()


def _one_by_one(workload: Workload, blocks: Blocks, num_samples: int, splits_backward: bool) -> list[BlockCost]:
    batch = workload.first_samples(num_samples, blocks)
    num_weights, num_frozen = blocks.num_weights, blocks.num_frozen
    costs: list[BlockCost] = []
    inputs = None
    for part in _parts(num_weights):
        with freeing_everything():  # the next part may not fit into the freed memory of this one
            chunks = {index: range(index, index + 1) for index in part}
            exchanges: list[LayerExchange] = []
            engine = _build(workload, partial(blocks.build_copy, chunks, exchanges.append))
            engine.prepare_backward(1, splits_backward)
            for index in part:
                block = _Block(engine, batch, index, inputs, index == len(num_weights) - 1, splits_backward, exchanges)
                cost = block.cost(workload, num_weights[index], _SECONDS / len(num_weights))
                if not any(num_weights[:index]):  # the gradient of its inputs is not needed
                    cost = replace(cost, exchanges=(cost.exchanges[0], ()))
                costs.append(replace(cost, frozen_bytes=num_frozen[index] * np.dtype(workload.training.dtype).itemsize))
                inputs = block.outputs
            del engine, block
    return costs


def measure_model(workload: Workload, blocks: Blocks, num_samples: int) -> BlockCost:
    """The cost of the whole model as one block, also for a model that cannot be cut. This rank alone."""
    engine = _build(workload, blocks.build)
    block = _Block(engine, workload.first_samples(num_samples, blocks), 0, None, is_last=True, splits_backward=False)
    return block.cost(workload, engine.num_weights, _SECONDS)


def _build(workload: Workload, build: Build) -> TimedEngine:
    """Build blocks in the precision of the plan."""
    engine = workload.engine_alone(build)
    if sixteen_bits := Precision(workload.training.precision).sixteen_bits:
        from hpctrain.torch_support.torch_dtypes import cast_module

        cast_module(engine.model, getattr(import_module("torch"), sixteen_bits))
    return engine


def _parts(num_weights: Sequence[int]) -> Iterator[range]:
    """Groups of neighbouring blocks, one of which has weights."""
    with_weights = [index for index, number in enumerate(num_weights) if number]
    begins = [0, *with_weights[1:]]
    for begin, end in zip(begins, [*begins[1:], len(num_weights)], strict=True):
        yield range(begin, end)


@dataclass
class _Block:
    """One block, to be timed: `inputs` are the outputs of the previous one, None for the first.

    Each communication that a pass would need is appended to `exchanges`.
    """

    engine: TimedEngine
    batch: Batch
    index: int
    inputs: Any
    is_last: bool
    splits_backward: bool
    exchanges: list[LayerExchange] = field(default_factory=list)
    outputs: Any = None

    def forward(self) -> Any:
        """A forward pass, with the loss after the last block."""
        its = self.engine.forward(self.batch, self.index, self.inputs)
        self.outputs = its.outputs
        if self.is_last:
            self.engine.loss(its)
        return its

    def cost(self, workload: Workload, num_weights: int, at_most: float) -> BlockCost:
        """Measured in about `at_most` seconds, if two passes do not need longer."""
        saved_bytes = self.engine.saved_bytes(self.forward)
        self.exchanges.clear()
        its = self.forward()
        num_forward = len(self.exchanges)
        self._backward(its)
        exchanges = tuple(self.exchanges[:num_forward]), tuple(self.exchanges[num_forward:])
        (forward, backward_input, backward_weight), spread = self.seconds(at_most)
        weight_bytes = num_weights * np.dtype(workload.training.dtype).itemsize
        update = self.update_seconds() if num_weights else 0.0
        return BlockCost(
            forward,
            backward_input,
            backward_weight,
            output_bytes=self.outputs.nbytes,
            weight_bytes=weight_bytes,
            optimizer_bytes=weight_bytes * workload.optimizer_slots(self.engine),
            saved_bytes=saved_bytes,
            update=update,
            exchanges=exchanges,
            spread=spread,
        )

    def update_seconds(self) -> float:
        """Seconds of a step of the optimizer, after a pass."""
        return median_seconds(lambda: self.engine.step(0.0), _UPDATES, self.outputs)

    def seconds(self, at_most: float) -> tuple[tuple[float, float, float], tuple[float, float]]:
        """Seconds of the forward pass and both halves of the backward pass, each a median; and the spread of all."""
        times: list[tuple[float, float, float]] = []
        begin = time.perf_counter()
        while len(times) < _FEWEST_PASSES or (len(times) < _MOST_PASSES and time.perf_counter() - begin < at_most):
            times.append(self._pass())
        forward, backward_input, backward_weight = (median(each) for each in zip(*times[1:], strict=True))
        return (forward, backward_input, backward_weight), median_and_spread([*map(sum, times[1:])])[1]

    def _pass(self) -> tuple[float, float, float]:
        start = time.perf_counter()
        its = self.forward()
        middle = self._now()
        half = self._backward(its)
        return middle - start, half - middle, self._now() - half if self.splits_backward else 0.0

    def _backward(self, its: Any) -> float:
        """Returns the time at which the gradient of the inputs was complete."""
        gradient = 1.0 if self.is_last else self.outputs
        if not self.splits_backward:
            self.engine.backward(its, gradient)
            return self._now()
        self.engine.backward_input(its, gradient)
        half = self._now()
        self.engine.backward_weight(its)
        return half

    def _now(self) -> float:
        """The time after the device has finished its work."""
        return _when_ready(self.outputs)


def median_seconds(work: Callable[[], object], repeats: int, like: Any) -> float:
    """Median time of `repeats` calls of this work, after one warm-up call; on the device of the array `like`."""
    times = []
    for _ in range(1 + repeats):
        start = time.perf_counter()
        work()
        times.append(_when_ready(like) - start)
    return median(times[1:])


def _when_ready(like: Any) -> float:
    library_of(like).ready(like)
    return time.perf_counter()


def costs_of_shapes(
    training: Training, optimizer: Optimizer, mesh: Mesh, model: ModelSize, num_weights: Sequence[int], num_samples: int
) -> list[BlockCost]:
    """The bytes of each block on a rank, which has `num_weights` of it. Its seconds are only a measure of its work."""
    itemsize, num_slots = np.dtype(training.dtype).itemsize, slots_per_weight(optimizer)
    of_number = num_samples * (itemsize if training.precision == "full" else 2) / mesh.axes["domain"]
    blocks = model.blocks if len(model.blocks) == len(num_weights) else [BlockSize(0)] * len(num_weights)
    costs = []
    for block, weights in zip(blocks, num_weights, strict=True):
        seconds = _SECONDS_OF_A_BLOCK + _SECONDS_OF_A_WEIGHT * weights
        saved = min(block.saved, block.outputs) if training.checkpoint_activations else block.saved
        costs.append(
            BlockCost(
                *(seconds, seconds, seconds),
                output_bytes=block.outputs * of_number,
                weight_bytes=weights * itemsize,
                optimizer_bytes=weights * itemsize * num_slots,
                saved_bytes=saved * of_number / mesh.axes["tensor"],
            )
        )
    return costs
