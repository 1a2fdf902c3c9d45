"""`TrainerChecks`: the `StepChecks` of one training by Lightning or by the Trainer of transformers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpctrain.arrays.nest import arrays_in
from hpctrain.checks.steps.step_checks import StepChecks, sampled_sum
from hpctrain.run.run_state import RunState


class TrainerChecks(StepChecks):
    """The gradients of a rank are hidden, so both its batch and its loss must equal those of the others.

    Either alone may be equal in a right program: a dummy batch, or a loss of gathered outputs.
    """

    def __init__(self, run: RunState, model: Any, wrapper: Any, optimizers: Sequence[Any], num_replicas: int) -> None:
        """`wrapper`: what the trainer calls in place of the model."""
        super().__init__(run, lambda: [model])
        self._optimizers, self._num_replicas = optimizers, num_replicas
        self._has_equal_weights = type(wrapper).__name__ == "DistributedDataParallel"
        self._batch: list[Any] = []

    def add_batch(self, batch: Any) -> None:
        """This rank is about to compute it."""
        if self.is_due and self._num_replicas > 1:
            self._batch = [*map(sampled_sum, arrays_in(batch))]

    def after_step(self, local_loss: float) -> None:
        """All ranks."""
        if self.is_due:
            trained = []
            for optimizer in self._optimizers:  # a teacher gets no state, even if an optimizer has its weights
                given = [weights for group in optimizer.param_groups for weights in group["params"]]
                state = getattr(optimizer, "state", {})
                trained += [weights for weights in given if weights.requires_grad and (weights in state or not state)]
            self.check_models(self._num_replicas, {*map(id, trained)})
            equal = trained if self._has_equal_weights else ()
            self.compare_replicas(self._num_replicas, equal, [local_loss, *self._batch])
        self.end_step()
