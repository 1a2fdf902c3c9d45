"""The forward and backward passes of one step: the same for jobs and `forward_backward`, on any mesh, in any library.

Ranks may have different numbers of samples, or none. So losses and metrics are sums over samples, which add up exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, islice
from math import nan
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar, read_scalars
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.assembly.executor import Chunks, Executor
from hpctrain.data.batch import Batch
from hpctrain.layout.schedules.instructions import Instruction
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer

Timed = Callable[[Iterable[Instruction]], Iterable[Instruction]]
"""Yields the instructions of a schedule, each of which is executed before the next one is taken."""


class StepPasses:
    """This rank's passes for one global batch. All ranks that step together create one, and make the same call."""

    def __init__(
        self, model: Chunks, plan: Plan, batch: Batch, num_micro_batches: int | None = None, *, divisor: float = 0.0
    ) -> None:
        """`batch` is this rank's part. Only `evaluate` takes another number of micro-batches than that of the plan.

        `divisor`: of the summed loss of the global batch; 0: its number of samples.
        """
        if batch.is_cut_by_tokens and num_micro_batches is None:
            plan = plan.with_micro_batches(batch.num_parts)
        self._batch = batch
        self._plan, self._model, self.names = plan, model, model.metrics
        if num_micro_batches is None:
            num_micro_batches = plan.accumulation.num_micro_batches
        self.micro_batches = batch.split(num_micro_batches)
        # Gradients are averaged over ranks: with this factor, the mean over ranks is the mean over samples.
        scale = plan.precision.loss_scale * plan.accumulation.loss_scale / (divisor or max(batch.global_size, 1))
        self._executor = Executor(model, plan, self.micro_batches, scale)
        self._on_device = None  # the messages between stages, if they stay on their GPUs
        if messages := plan.messages:
            messages.connect(model.empty, plan.placement, plan.accumulation.num_micro_batches, plan.schedule)
            self._on_device = messages.on_device

    def compute_gradients(self, synchronizer: Synchronizer, timed: Timed = iter) -> None:
        """Compute the metrics, and add the gradients of the mean loss of the global batch to those of the model."""
        if synchronizer.privacy:
            loss = synchronizer.privacy.backward(self.micro_batches, self._summed_loss)
            self._executor.metrics[0] = [loss, *[nan] * (len(self.names) - 1)]
            return
        if self._batch.is_cut_by_tokens:
            synchronizer.expect_schedule(self._plan)
        schedule = self._plan.schedule
        if self._on_device:
            schedule = self._on_device.training(len(self.micro_batches), self._plan.schedule_for)
        self._executor.run(timed(schedule), synchronizer.reduce, synchronizer.scheduled_pass)
        num_empty = sum(not len(batch) for batch in self.micro_batches)
        synchronizer.skip_passes(0 if self._plan.passes_are_collective else num_empty)

    def _summed_loss(self, batch: Batch) -> Any:
        forward_pass: Any = self._model.forward(batch, 0, None)
        self._model.loss(forward_pass)
        return forward_pass.result

    def evaluate(self, on_outputs: Callable[[Any], None] | None = None, *, computes_loss: bool = True) -> None:
        """Make only the forward passes. See `Executor` for the arguments."""
        self._executor.on_outputs = on_outputs
        self._executor.computes_loss = computes_loss
        on_device, number = self._on_device, len(self.micro_batches)
        self._executor.run(on_device.evaluation(number) if on_device else self._plan.forward_only(number))

    def cancel(self) -> None:
        """After an exception on this stage: see `Executor.cancel`."""
        self._executor.cancel()

    def read(self, *others: Any) -> list[float]:
        """Bring the metrics to the host, with one wait for the device; returns `others`, scalars that come along."""
        metrics = self._executor.metrics
        numbers = iter(read_scalars(chain(*metrics.values(), others)))
        metrics.update({number: [*islice(numbers, len(sums))] for number, sums in metrics.items()})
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
        axes = self._plan.axes
        totals, num_samples = [0.0] * len(self.names), 0
        if not axes["tensor"].rank:  # the other ranks have computed the same samples
            if reads_gpu:
                self.read()
            for number, sums in self._executor.metrics.items():
                for place, value in enumerate(sums):
                    if reads_gpu or not gpu_arrays_of(value):
                        totals[place] += as_scalar(value)
                num_samples += len(self.micro_batches[number])
        # Ranks that divide samples each have a part of their metrics, and the first one counts them.
        if axes["domain"].rank:
            num_samples = 0
        num_tokens = self._batch.num_tokens if num_samples else 0
        return MetricSums(dict(zip(self.names, totals, strict=True)), num_samples, num_tokens)
