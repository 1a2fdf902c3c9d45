"""`OptimizerSteps`: finds the steps of a script with its own loop, by torch's hooks for all optimizers.

It never communicates, because the ranks of such a script need not make the same steps.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.loader_wait import LoaderEpochs, time_loaders
from hpctrain.adopt.own_resume import earlier_steps
from hpctrain.adopt.plain_loop import PlainLoop
from hpctrain.torch_support import patches

if TYPE_CHECKING:
    from hpctrain.adopt.torch_sample_count import SampleCount

# torch.compile traces the first step, and one of the next two may have the short batch at the end of an epoch.
_STEPS_WITH_COUNT = (2, 3)


class OptimizerSteps:
    """Optimizers that take turns, as those of a GAN, make one step together."""

    def __init__(
        self,
        open_run: Callable[[Any], AdoptedRun | None],
        loop: PlainLoop,
        on_first_update: Callable[[AdoptedRun], None],
    ) -> None:
        self._open_run = open_run
        self._loop = loop
        self._on_first_update = on_first_update
        self._num_steps = 0  # of this start
        self._last_steps: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # in which each optimizer has updated
        self._is_updating = False
        self._has_updated = False
        self._epochs = LoaderEpochs()
        self._sample_count: SampleCount | None = None

    def install(self) -> None:
        """When torch is imported."""
        patches.count_steps(self._before, self._after)

    def _before(self, optimizer: Any) -> None:
        self._is_updating = True
        if self._num_steps and (run := self._open_run(optimizer)):
            run.step_parts.before_update(optimizer)

    def _after(self, optimizer: Any) -> None:
        was_updating, self._is_updating = self._is_updating, False  # one step may call another
        self._loop.own_resume.stop_watching()
        run = self._open_run(optimizer)
        if run and not self._has_updated:
            self._has_updated = True
            self._on_first_update(run)
            run.meter.earlier_steps = earlier_steps(optimizer)
            if run.settings.run.count_flops:  # as in every study
                time_loaders(run.timer, self._epochs)
        if run and run.trainer:
            run.stepped_optimizers.add(optimizer)
        if run is None or run.trainer or run.checkpoint or not was_updating:
            return
        if optimizer in self._last_steps:
            is_step = self._last_steps[optimizer] == self._num_steps
        else:
            is_step = self._num_steps != 1  # a later phase or fold, unless it takes part in the first step
        self._num_steps += is_step
        self._last_steps[optimizer] = self._num_steps
        if is_step:
            self._end_step(run, optimizer)

    def _end_step(self, run: AdoptedRun, optimizer: Any) -> None:
        if self._num_steps == 1:
            if run.world.rank == 0:
                self._loop.own_resume.report(run, optimizer)
            weights = _weights(optimizer)
            run.begin_training(weights=weights, num_weights=sum(array.numel() for array in weights))
        if run.settings.max_steps or run.settings.run.count_flops:  # as in every study
            self._count_samples(run)
        if run.is_observed:
            from hpctrain.torch_support.torch_rank_parts import parts_of_rank

            run.trained = {"model": parts_of_rank(optimizer)}
        self._epochs.end_step()
        run.set_epoch(self._epochs.epoch, self._num_steps / (self._epochs.steps_per_epoch or inf))
        rate = optimizer.param_groups[0].get("lr") if optimizer.param_groups else None
        run.count_step({"learning_rate": rate} if isinstance(rate, float) else {})
        if run.wants_end or 0 < run.settings.max_steps <= self._num_steps:
            run.finish(is_stopped=False)
            raise SystemExit(0)
        self._loop.after_step(run)

    def _count_samples(self, run: AdoptedRun) -> None:
        if self._sample_count:
            run.meter.passes = max(run.meter.passes, self._sample_count.close(), key=sum)
            self._sample_count = None
        if self._num_steps + 1 in _STEPS_WITH_COUNT:
            from hpctrain.adopt import torch_sample_count

            self._sample_count = torch_sample_count.SampleCount()


def _weights(optimizer: Any) -> list[Any]:
    return [array for group in optimizer.param_groups for array in group["params"]]
