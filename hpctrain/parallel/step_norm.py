"""`StepNorm`: the norm of the gradient of each step, and what depends on it: clipping and the loss scale."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.base.composing import unless_idle
from hpctrain.errors import ModelError
from hpctrain.parallel.division import Division
from hpctrain.parallel.gradient_norm import (
    LocalNorms,
    Number,
    clipping_factor,
    gradient_norm,
    local_norms,
    multiply,
    norm_of_whole,
    not_updated,
    on_device,
    stays_on_device,
)
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Trainable
from hpctrain.parallel.wide_gradients import WideGradients


class StepNorm:
    """The norm costs a pass over the gradients and a sum over ranks, so it is computed only when it is needed.

    `means` is always the result of `Synchronizer.means`.

    Attributes:
        is_wanted: whether the next step computes it in any case; alike on ranks that step together.
        known: the value of `for_host`, which the next step uses instead of computing it again.
        measured: the result of `measure`, as long as the gradients are the same.
        stays_on_device: whether norms do.
        loss_scale_on_device: a 0-D array to use in place of the loss scale; whoever sets it keeps its value right.
    """

    def __init__(
        self, plan: Plan, trainable: Trainable, division: Division, clip_norm: float, *, read_gradients: bool
    ) -> None:
        self._plan, self._trainable, self._division = plan, trainable, division
        self._clip_norm, self._read_gradients = clip_norm, read_gradients
        self.is_wanted = False
        self.known: float | None = None
        self.measured: LocalNorms | None = None
        self.stays_on_device = stays_on_device(plan)
        self._reduced_gradients = unless_idle(plan.gradient_sync.reduced_gradients)
        self.loss_scale_on_device: Number | None = None
        self._known_on_device: Number = None  # the array from which `known` was read
        self._last: Number = math.nan
        self._num_changes: int | None = None  # of the gradients of the last step, if its norm is not computed yet
        self._shown_factor: Number | None = None  # the clipping that 16-bit gradient buffers still lack

    @property
    def last(self) -> float:
        """Of the whole model in the last step, before clipping; nan if it was not needed. May wait for a GPU."""
        self._last = norm = float(self._last)
        return norm

    @property
    def is_put_off(self) -> bool:
        """Whether the last step has left its norm to `of_last_step`."""
        return self._num_changes is not None

    def measure(self, buffers: Sequence[Any], *, is_final: bool) -> Number:
        """A number that is finite if this rank's averaged gradients are, and their squares, which optimizers compute.

        With a loss scale it is always 0: `Precision` handles overflows. `buffers`: see `Trainable.owned_buffers`.
        `is_final`: whether the step gets these very gradients, and so can clip them without another pass.
        """
        if self._plan.precision.scales:
            return 0.0
        if self._reduced_gradients:
            buffers = self._reduced_gradients(buffers)
        with np.errstate(over="ignore", invalid="ignore"):
            local = local_norms(self._plan, buffers)
        self.measured = local if is_final else None
        return local if self.stays_on_device else sum(local, 0.0)

    def for_host(self, means: Sequence[Any]) -> Number:
        """The norm of the next step. The caller reads it with its other results, and sets `known`. All ranks."""
        with on_device(self._plan):
            self._known_on_device = self._unscaled(self._plan.gradient_sync.reduced_gradients(means))
        return self._known_on_device

    def rescale(self, means: Sequence[Any], optimizer: Any, *, is_first: bool, serves_loop: bool) -> bool:
        """Divide by the loss scale, and clip. Returns whether the gradients can be used for a step. All ranks.

        `is_first`: whether no other optimizer has used them; a further one gets clipped gradients.
        """
        plan, precision = self._plan, self._plan.precision
        if not (self._clip_norm or precision.scales or self.is_wanted):
            self.measured = None
            if serves_loop and is_first:
                self._put_off(means, optimizer)
            return True

        # Clip what the optimizer gets, and what else the loop can read.
        gradients = plan.gradient_sync.reduced_gradients(means)
        with on_device(plan):
            if self.known is None:
                norm = norm_for_factor = self._unscaled(gradients) / self._scale_left_to(optimizer)
            else:  # the device still computes the factor, so that logged steps have the same kernels as others
                norm, norm_for_factor = self.known, self._known_on_device
            self.known = self.measured = None
            factor = clipping_factor(norm_for_factor, self._clip_norm)
            multiply(gradients, factor / self._loss_scale)
            if self._read_gradients and isinstance(gradients, WideGradients):
                self._shown_factor = factor
            elif self._read_gradients:
                multiply(not_updated(self._buffers, self._trainable.owned, gradients), factor)
        if is_first:
            self._last, self._num_changes = norm, None

        # After an overflow the step is skipped, and the loss scale shrinks.
        if not precision.scales:
            return True
        is_finite = math.isfinite(norm)
        plan.gradient_sync.rescale(precision.update(is_finite))
        return is_finite

    def show_clipping(self) -> None:
        """Clip the 16-bit gradients that the loop sees. Any earlier, the update would have got their rounded values."""
        if self._shown_factor is not None:
            shown = not_updated(self._buffers, self._trainable.owned, self._trainable.owned_weights())
            multiply(shown, self._shown_factor)
            self._shown_factor = None

    def require_means(self) -> None:
        """Raise ModelError if only parameter servers have the mean gradient."""
        if not self._has_means:
            raise ModelError(
                "with parameter servers and read_gradients=False, gradient_norm() is only known after step(), and if "
                'gradients are clipped: use distribute(..., clip_norm=float("inf")), or omit read_gradients=False'
            )

    def of_last_step(self) -> float:
        """Compute the norm that `is_put_off`. Raises ModelError if its gradients are gone. All ranks."""
        if self._num_changes != self._trainable.num_gradient_changes():
            raise ModelError(
                "gradient_norm() was called after the step, but the optimizer or zero_grad(set_to_none=False) has "
                'overwritten its gradients: call it before step(), or use distribute(..., clip_norm=float("inf"))'
            )
        return float(self.of(self._trainable.owned_buffers()))

    def of(self, means: Sequence[Any]) -> Number:
        """The norm of the whole model, with the loss scale. All ranks, unless each has whole gradients."""
        with on_device(self._plan):
            if self._read_gradients:
                return norm_of_whole(self._plan, self._buffers)
            return gradient_norm(self._plan, local_norms(self._plan, self._counted(means)))

    def _scale_left_to(self, optimizer: Any) -> Number:
        """GradScaler lets fused optimizers unscale their gradients."""
        scale = getattr(optimizer, "grad_scale", None)
        if scale is None:
            return 1.0
        return as_scalar(scale) if self.stays_on_device else float(scale)

    def _put_off(self, means: Sequence[Any], optimizer: Any) -> None:
        """A loop may ask for the norm after the step: compute it now only if the gradients will be gone. All ranks."""
        is_scaled = getattr(optimizer, "grad_scale", None) is not None
        is_overwritten = is_scaled or getattr(optimizer, "defaults", {}).get("nesterov")
        are_copies = self._plan.precision.sixteen_bits and not self._read_gradients
        if (is_overwritten or are_copies) and self._has_means:
            self._last, self._num_changes = self.of(means) / self._scale_left_to(optimizer), None
        else:
            self._last, self._num_changes = math.nan, self._trainable.num_gradient_changes()

    def _unscaled(self, gradients: Sequence[Any]) -> Number:
        local = self.measured
        if local is None:
            local = local_norms(self._plan, self._counted(gradients))
        return gradient_norm(self._plan, local) / self._loss_scale

    @property
    def _loss_scale(self) -> Number:
        return self._plan.precision.loss_scale if self.loss_scale_on_device is None else self.loss_scale_on_device

    def _counted(self, gradients: Sequence[Any]) -> Sequence[Any]:
        if isinstance(gradients, WideGradients):
            gradients = gradients.for_reading()
        return self._division.counted(gradients)

    @property
    def _has_means(self) -> bool:
        return self._read_gradients or not self._plan.weight_sync.has_optimizer_state

    @property
    def _buffers(self) -> Sequence[Any]:
        return [bucket.gradient_buffer for bucket in self._trainable.buckets]
