"""`ModelFlops`: the floating-point operations of the forward and backward pass of a sample, for the summary."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from math import nan
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.run.timing.step_timer import StepTimer

if TYPE_CHECKING:
    from hpctrain.run.usage.torch_flops import FlopCounter


class ModelFlops:
    """Known for a built-in model; with `counts`, those of another model are counted in the second step.

    Attributes:
        per_sample: if it follows from the layers.
        needs_steps: whether `after_step` still has work.
    """

    def __init__(self, timer: StepTimer, *, counts: bool) -> None:
        self.per_sample: float | None = None
        self.needs_steps = counts
        self._timer, self._counts = timer, counts
        self._counter: FlopCounter | None = None
        self._num_steps = self._restarts = 0
        self._samples = nan

    def after_step(self, samples: int) -> None:
        """`samples`: this rank's share of the batch."""
        self._num_steps += 1
        self.needs_steps = self._counts and self._num_steps < 2
        if self._num_steps > 2 or not self._counts or self.per_sample or "torch" not in sys.modules:
            return
        from hpctrain.run.usage.torch_flops import FlopCounter

        if self._counter:
            self._counter.stop()
            if self._timer.num_restarts == self._restarts:  # else it may have seen an evaluation
                self._samples = samples
        elif self._num_steps == 1:
            self._counter = FlopCounter()
        self._timer.restart()
        self._restarts = self._timer.num_restarts

    def close(self) -> None:
        """A run may end before its second step does."""
        if self._counter:
            self._counter.stop()

    def summary(self, group: Group, mesh: Mapping[str, int], samples_per_second: float) -> dict[str, float | None]:
        """The entries of summary.json. All ranks."""
        self.close()
        per_sample = self.per_sample
        # On these axes, ranks repeat the layers that are not split.
        if self._counts and not per_sample and mesh.get("tensor", 1) == mesh.get("domain", 1) == 1:
            own = np.array([self._counter.flops() if self._counter else nan, self._samples], np.float64)
            flops, samples = group.all_reduce(own).tolist()
            per_sample = flops / samples if flops > 0 and samples > 0 else None
        return {
            "model_flops_per_sample": per_sample,
            "model_flops_per_second": per_sample * samples_per_second if per_sample else None,
        }
