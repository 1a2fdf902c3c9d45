"""`JobStep`: the passes, the average and the update of a job or a task, composed once from the parts that have work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from hpctrain.assembly.step import StepPasses
from hpctrain.base.composing import unless_idle
from hpctrain.data.batch import Batch
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import AgreedVotes, Votes
from hpctrain.train.engines.engine import ComputeBatch, Engine
from hpctrain.train.step_sums import StepSums


class JobStep:
    """The training step of an engine with one plan. `wants_end` says whether the passes have called `run.stop()`."""

    def __init__(
        self, engine: Engine, synchronizer: Synchronizer, timer: StepTimer, wants_end: Callable[[], bool] = bool
    ) -> None:
        self._engine, self._synchronizer, self._timer = engine, synchronizer, timer
        self._passes = StepPasses(engine, synchronizer.plan, synchronizer)
        self._sums = StepSums(self._passes, synchronizer, wants_end)
        self._flags = unless_idle(engine.flags)
        self._pass_log = timer.passes if synchronizer.plan.messages or timer.passes.has_trace else None
        passes = partial(self._passes.compute_gradients, self._pass_log.timed if self._pass_log else iter)
        self._compute = engine.around_passes(passes, trains=True)
        if synchronizer.privacy:
            self._compute = partial(_privately, synchronizer.privacy, self._compute)

    def run(self, batch: Batch, learning_rate: float, votes: Votes) -> AgreedVotes:
        """Compute a global batch and update the weights. All ranks that step together.

        A batch whose loss or gradient is not finite leaves model and optimizer unchanged. `votes` are this rank's own.
        """
        engine, synchronizer, sums, timer = self._engine, self._synchronizer, self._sums, self._timer

        # Make the passes, and average the gradients.
        timer.switch("compute")
        self._passes.begin(batch)  # a task may collate its micro-batches here
        sums.votes = votes
        if engine.buffers:
            engine.buffers.take()
        engine.zero_grad()
        with synchronizer.carrying(sums.local) as carried:
            self._compute(batch, self._passes.micro_batches)
            gradient, *norms = self._average()

        # Agree on the metrics and the votes. A task may then add gradients, which need another average.
        timer.switch("other")
        agreed = sums.agree(carried.total, gradient, self._flags() if self._flags else ())
        if self._flags and engine.settle(agreed.flags):
            gradient, *norms = self._average()
            agreed = sums.agree(None, gradient, ())
        if self._pass_log:
            self._pass_log.end_step()

        # Update the weights, or undo the passes.
        if agreed.is_finite:
            timer.switch("optimizer")
            if norms:
                (synchronizer.norm.known,) = norms
            engine.step(learning_rate)
        else:
            synchronizer.drop_step()
            if engine.buffers:
                engine.buffers.put_back()
        timer.switch("other")
        return agreed

    def _average(self) -> list[float]:
        """Returns the result of `Synchronizer.average`, and the norm if the step needs it."""
        self._timer.switch("optimizer")
        gradient, norm = self._synchronizer.average(), self._synchronizer.norm_for_step()
        # The only wait for a GPU. It precedes the update, which cannot be undone, and which then hides the reports.
        return self._sums.read(gradient) if norm is None else self._sums.read(gradient, norm)


def _privately(privacy: Any, compute: ComputeBatch, batch: Batch, micro_batches: Sequence[Batch]) -> None:
    privacy.begin_batch(len(batch))
    compute(batch, micro_batches)
    privacy.end_batch()
