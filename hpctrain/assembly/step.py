"""The forward and backward passes of one step: the same for jobs and `forward_backward`, on any mesh, in any library.

Ranks may have different numbers of samples, or none. So losses and metrics are sums over samples, which add up exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cache
from itertools import chain, islice
from math import nan
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar, read_scalars
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.assembly.chunks import Chunks
from hpctrain.assembly.executor import Executor
from hpctrain.data.batch import Batch
from hpctrain.layout.schedules.instructions import Instruction, Reduce
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer

Timed = Callable[[Iterable[Instruction]], Iterable[Instruction]]
"""Yields the instructions of a schedule, each of which is executed before the next one is taken."""


class StepPasses:
    """This rank's passes for one global batch after another. All ranks that step together make the same calls.

    Attributes:
        names: of the metrics.
        micro_batches: of the current batch.
    """

    def __init__(self, model: Chunks, plan: Plan, synchronizer: Synchronizer | None = None) -> None:
        """Only `compute_gradients` needs the `synchronizer`."""
        self._plan, self._model, self._synchronizer, self.names = plan, model, synchronizer, model.metrics
        self._executor = Executor(model, plan)
        self._forward_only = cache(plan.forward_only)
        self._skips_empty = not plan.passes_are_collective
        self._counts_metrics = not plan.axes["tensor"].rank  # the other ranks compute the same samples
        self._counts_samples = not plan.axes["domain"].rank  # each rank has a part of the metrics of these samples
        self._on_device = None  # the messages between stages, if they stay on their GPUs
        if messages := plan.messages:
            messages.connect(model.empty, plan.placement, plan.accumulation.num_micro_batches, plan.schedule)
            self._on_device = messages.on_device
        self._follow(plan)

    def _follow(self, plan: Plan) -> None:
        """Prepare for steps with the micro-batches of this plan."""
        self._plan, self._schedule = plan, plan.schedule
        if not plan.messages:  # gradients are then sent by the last backward pass, or by the average
            self._schedule = tuple(instruction for instruction in plan.schedule if not isinstance(instruction, Reduce))
        if self._synchronizer:
            self._executor.reduce = self._synchronizer.reduce
            self._executor.backward_pass = self._synchronizer.scheduled_pass if plan.num_passes > 1 else None

    def begin(self, batch: Batch, num_micro_batches: int | None = None, *, divisor: float = 0.0) -> None:
        """`batch` is this rank's part. Only `evaluate` takes another number of micro-batches than that of the plan.

        `divisor`: of the summed loss of the global batch; 0: its number of samples.
        """
        if num_micro_batches is None:
            if batch.is_cut_by_tokens:
                self._follow(self._plan.with_micro_batches(batch.num_parts))
            num_micro_batches = self._plan.accumulation.num_micro_batches
        plan, self._batch = self._plan, batch
        self.micro_batches = batch.split(num_micro_batches)
        self._lengths = [len(part.ids) for part in self.micro_batches]
        self._num_read = 0  # of the micro-batches whose metrics are on the host
        # Gradients are averaged over ranks: with this factor, the mean over ranks is the mean over samples.
        scale = plan.precision.loss_scale * plan.accumulation.loss_scale / (divisor or max(batch.global_size, 1))
        self._executor.begin(self.micro_batches, self._lengths, scale, plan.num_passes)

    def compute_gradients(self, timed: Timed = iter) -> None:
        """Compute the metrics, and add the gradients of the mean loss of the global batch to those of the model."""
        synchronizer, schedule = self._synchronizer, self._schedule
        assert synchronizer
        if synchronizer.privacy:
            loss = synchronizer.privacy.backward(self.micro_batches, self._summed_loss)
            self._executor.metrics[0] = [loss, *[nan] * (len(self.names) - 1)]
            return
        if self._batch.is_cut_by_tokens:
            synchronizer.expect_schedule(self._plan)
        if self._on_device:
            schedule = self._on_device.training(len(self.micro_batches), self._plan.schedule_for)
        self._executor.run(timed(schedule))
        synchronizer.skip_passes(self._lengths.count(0) if self._skips_empty else 0)

    def _summed_loss(self, batch: Batch) -> Any:
        forward_pass: Any = self._model.forward(batch, 0, None)
        self._model.loss(forward_pass)
        return forward_pass.result

    def evaluate(self, on_outputs: Callable[[Any], None] | None = None, *, computes_loss: bool = True) -> None:
        """Make only the forward passes. See `Executor` for the arguments."""
        self._executor.on_outputs = on_outputs
        self._executor.computes_loss = computes_loss
        on_device, number = self._on_device, len(self.micro_batches)
        self._executor.run(on_device.evaluation(number) if on_device else self._forward_only(number))

    def cancel(self) -> None:
        """After an exception on this stage: see `Executor.cancel`."""
        self._executor.cancel()

    def read(self, *others: Any) -> list[float]:
        """Bring the metrics to the host, with one wait for the device; returns `others`, scalars that come along."""
        metrics = self._executor.metrics
        numbers = iter(read_scalars(chain(*metrics.values(), others)))
        for number, sums in metrics.items():
            metrics[number] = [*islice(numbers, len(sums))]
        self._num_read = len(metrics)
        return [*numbers]

    def metrics(self) -> dict[int, list[float]]:
        """The sum of each metric for each micro-batch whose loss this rank has, by number; see `read`."""
        self.read()
        return {number: [*sums] for number, sums in self._executor.metrics.items()}

    def unread_metrics(self) -> Collection[Sequence[Any]]:
        """The values of `metrics` without a wait, so some may be arrays on a GPU."""
        return self._executor.metrics.values()

    def sums(self, *, reads_gpu: bool = True) -> MetricSums:
        """This rank's share of the sums of the global batch: in a sum over all ranks each sample counts once.

        Unless it `reads_gpu`, values that are still there count as 0.
        """
        totals, num_samples, metrics = [0.0] * len(self.names), 0, self._executor.metrics
        if self._counts_metrics:
            if reads_gpu and self._num_read < len(metrics):
                self.read()
            for number, sums in metrics.items():
                for place, value in enumerate(sums):
                    if type(value) is float:
                        totals[place] += value
                    elif not gpu_arrays_of(value):
                        totals[place] += as_scalar(value)
                if self._counts_samples:
                    num_samples += self._lengths[number]
        num_tokens = self._batch.num_tokens if num_samples else 0
        return MetricSums(dict(zip(self.names, totals, strict=True)), num_samples, num_tokens)
