"""The cross-entropy of the softmax of logits, with a class for each row. A row with a negative class is left out."""

from __future__ import annotations

from math import nan
from typing import Any

from hpctrain.arrays.fused import Elementwise, Reduction, fused
from hpctrain.arrays.library import gpu_arrays_of, namespace_of
from hpctrain.nn.module import Array, ArrayModule

_OF_ROW = "T x, T largest, int64 number, int64 target, int64 classes, T smoothing, T spread"
# A kernel cannot raise an error for a class that there is not, so it gives NaN.
_WANTED = "(target >= classes ? T(CUDART_NAN) : T(number == target) * (1 - smoothing) + spread)"
_TOTALS = Reduction(
    "cross_entropy",
    _OF_ROW,
    "T total, T loss",
    f"target < 0 ? Pair(T(number == 0), 0) : Pair(exp(x - largest), {_WANTED} == 0 ? T(0) : {_WANTED} * (x - largest))",
    "total = a.first, loss = log(a.first) - a.second",
)
_GRADIENT = Elementwise(
    "cross_entropy_backward",
    f"{_OF_ROW}, T total, T positions",
    "T gradient",
    f"gradient = target < 0 ? T(0) : (exp(x - largest) / total - {_WANTED}) / positions",
)


def softmax_loss(
    xp: ArrayModule, logits: Array, targets: Array, smoothing: float, weights: Array | None, positions: int
) -> tuple[Array, Array, Array]:
    """For logits (n, classes): the loss of each row, the gradient of their sum divided by `positions`, and the class
    with the largest logit.
    """
    best = logits.argmax(axis=1)
    if weights is None:
        return *_unweighted(logits, targets, best, smoothing, positions, xp=xp), best
    return *_formula(logits, targets, best, smoothing, positions, weights, xp=xp), best


def wanted_shares(
    xp: ArrayModule, targets: Array, classes: int, smoothing: float, weights: Array | None, dtype: Any
) -> tuple[Array, Array, Array, Array]:
    """The factors of the log-probabilities in the loss.

    Returns the targets as valid indices, (n,); the factor of each target, (n,), which is NaN for a class that there is
    not; what smoothing adds for each class, (classes,); and the sum of all factors of each row, (n,).
    """
    places = xp.where((targets >= 0) & (targets < classes), targets, 0)
    weights = xp.ones(classes, dtype) if weights is None else weights.astype(dtype)
    of_target = xp.where(targets >= classes, nan, weights[places] * (1 - smoothing))
    spread = weights * (smoothing / classes)
    return places, of_target, spread, of_target + spread.sum()


def zero_unlabelled(xp: ArrayModule, losses: Array, gradient: Array, targets: Array) -> None:
    """Set the rows with a negative class to 0, even if they are not finite."""
    is_unlabelled = targets < 0
    xp.copyto(losses, 0.0, where=is_unlabelled)
    xp.copyto(gradient, 0.0, where=is_unlabelled[:, None])


def _formula(
    logits: Array,
    targets: Array,
    best: Array,
    smoothing: float,
    positions: int,
    weights: Array | None = None,
    *,
    xp: ArrayModule,
) -> tuple[Array, Array]:
    rows, classes = xp.arange(len(logits)), logits.shape[1]
    is_labelled = not gpu_arrays_of(targets) and not int((targets < 0).sum())  # a GPU is not asked, to save the wait
    of_target: Array
    spread: Array
    mass: Array
    if is_labelled and weights is None and not smoothing:  # the usual case, which small models must compute quickly
        places, of_target, spread, mass = targets, 1.0, 0.0, 1.0
    else:
        places, of_target, spread, mass = wanted_shares(xp, targets, classes, smoothing, weights, logits.dtype)
    gradient = logits - logits[rows, best][:, None]  # exp of at most 0 cannot overflow
    wanted = of_target * gradient[rows, places]
    if smoothing:
        wanted += gradient @ spread
    xp.exp(gradient, out=gradient)
    totals = gradient.sum(axis=1)
    losses = mass * xp.log(totals) - wanted
    gradient *= (mass / totals / positions)[:, None]
    gradient[rows, places] -= of_target / positions
    if smoothing:
        gradient -= spread / positions
    if not is_labelled:
        zero_unlabelled(xp, losses, gradient, targets)
    return losses, gradient


def _kernels(logits: Array, targets: Array, best: Array, smoothing: float, positions: int) -> tuple[Array, Array]:
    classes = logits.shape[1]
    numbers = namespace_of(logits).arange(classes, dtype="int64")
    spread = float(logits.dtype.type(smoothing)) / classes
    row = logits, logits.max(axis=1, keepdims=True), numbers, targets[:, None], classes, float(smoothing), spread
    totals, losses = _TOTALS(*row)
    return losses[:, 0], _GRADIENT(*row, totals, float(positions))


_unweighted = fused(_kernels)(_formula)
