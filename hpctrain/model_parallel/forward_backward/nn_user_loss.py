"""`NnUserLoss`: calls the loss function of a loop whose model is of `hpctrain.nn`, and checks what it returns."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import isclose
from typing import Any

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.arrays.library import package_of
from hpctrain.arrays.nest import map_arrays
from hpctrain.errors import ModelError

_WANTED = (
    "it must return a pair: the loss of each sample or their sum, and the gradient of that sum with respect to the "
    "outputs"
)
_TOLERANCE = 0.01  # a mean differs from a sum by a factor of 2


class NnUserLoss:
    """The `function` of a `Loss`."""

    def __init__(self, *, checks: bool) -> None:
        """`checks`: whether each new function is called once more, to show that it returns no mean."""
        self._checks = checks
        self._function: Callable[..., Any] = tuple
        self._code: object = None
        self._may_be_mean = False
        self._sums: set[object] = set()  # the code of the functions that are known to return sums

    def use(self, loss_fn: Callable[..., Any]) -> None:
        """For the next passes."""
        self._function = loss_fn
        inner = loss_fn.func if isinstance(loss_fn, partial) else loss_fn
        self._code = getattr(inner, "__code__", type(inner))
        is_ours = getattr(inner, "__module__", "") == "hpctrain.nn.loss"
        self._may_be_mean = self._checks and not is_ours and self._code not in self._sums
        if is_ours and isinstance(loss_fn, partial):  # its sums then stay on the GPU
            self._function = partial(inner.__wrapped__, *loss_fn.args, **loss_fn.keywords)  # type: ignore[attr-defined]

    def __call__(self, xp: Any, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """The summed loss, and a copy of its gradient. Raises ModelError."""
        losses, gradient = self._checked(outputs, targets)
        total = _total(losses)
        gradient = gradient.astype(outputs.dtype)
        if self._may_be_mean:
            self._check_sum(xp, outputs, targets, float(total), gradient)
        return total, gradient

    def _checked(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        result = self._function(outputs, targets)
        if not isinstance(result, tuple | list) or len(result) < 2:
            raise ModelError(f"the loss function returns a {type(result).__name__}, but {_WANTED}")
        losses, gradient = result[:2]
        if package_of(gradient) != package_of(outputs) or gradient.shape != outputs.shape:
            found = f"of shape {gradient.shape}" if package_of(gradient) == package_of(outputs) else f"{gradient!r:.40}"
            raise ModelError(
                f"the loss function returns the gradient {found} for {package_of(outputs)} outputs of shape "
                f"{outputs.shape}, but {_WANTED}"
            )
        if getattr(losses, "ndim", 0) and len(losses) != len(outputs):
            raise ModelError(
                f"the loss function returns {len(losses)} losses for {len(outputs)} samples, but {_WANTED}"
            )
        return losses, gradient

    def _check_sum(self, xp: Any, outputs: Any, targets: Any, total: float, gradient: Any) -> None:
        """Nothing in a result shows whether it is that of a mean. With each sample twice, a mean stays as it is."""
        size = float(abs(gradient).sum())
        if not (total and size):
            return
        self._may_be_mean = False
        twice = map_arrays((outputs, targets), lambda array: xp.concatenate([array, array]))
        try:
            with generators_kept():
                other_losses, other_gradient = self._checked(*twice)
        except Exception:  # the user's code may use other arrays of this length
            self._sums.add(self._code)
            return
        for name, once, other in (("gradient", size, abs(other_gradient).sum()), ("loss", total, _total(other_losses))):
            if isclose(once, float(other), rel_tol=_TOLERANCE):
                raise ModelError(
                    f"the loss function divides its {name} by the number of samples, but gets only a part of a batch: "
                    "return sums over the samples. hpctrain divides them by the size of the global batch"
                )
        self._sums.add(self._code)


def _total(losses: Any) -> Any:
    return as_scalar(losses.sum(dtype="float64") if getattr(losses, "ndim", 0) else losses)
