"""The softmax of logits, and its cross-entropy with a class for each row."""

from __future__ import annotations

from hpctrain.arrays.fused import Elementwise, Reduction, fused
from hpctrain.arrays.library import namespace_of
from hpctrain.nn.module import Array, ArrayModule

_OF_ROW = "T x, T largest, int64 number, int64 target, int64 classes, T smoothing, T spread"
# NumPy counts a negative class from the end, and raises an error for one that there is not. A kernel can only give NaN.
_WANTED = (
    "(target < -classes || target >= classes ? T(CUDART_NAN)"
    " : T(number == target || number == target + classes) * (1 - smoothing) + spread)"
)
_TOTALS = Reduction(
    "cross_entropy",
    _OF_ROW,
    "T total, T loss",
    f"Pair(exp(x - largest), {_WANTED} == 0 ? T(0) : {_WANTED} * (x - largest))",
    "total = a.first, loss = log(a.first) - a.second",
)
_GRADIENT = Elementwise(
    "cross_entropy_backward",
    f"{_OF_ROW}, T total, T positions",
    "T gradient",
    f"gradient = (exp(x - largest) / total - {_WANTED}) / positions",
)


def softmax(logits: Array, *, xp: ArrayModule) -> tuple[Array, Array, Array]:
    """Of (n, classes): the logits less the largest of their row, the probabilities, and the divisors of these."""
    shifted = logits - logits.max(axis=1, keepdims=True)  # exp of at most 0 cannot overflow
    probabilities = xp.exp(shifted)
    totals = probabilities.sum(axis=1, keepdims=True)
    probabilities /= totals
    return shifted, probabilities, totals


def _kernels(logits: Array, targets: Array, smoothing: float, positions: int) -> tuple[Array, Array]:
    classes = logits.shape[1]
    numbers = namespace_of(logits).arange(classes, dtype="int64")
    spread = float(logits.dtype.type(smoothing)) / classes
    row = logits, logits.max(axis=1, keepdims=True), numbers, targets[:, None], classes, float(smoothing), spread
    totals, losses = _TOTALS(*row)
    return losses[:, 0], _GRADIENT(*row, totals, float(positions))


@fused(_kernels)
def softmax_loss(
    logits: Array, targets: Array, smoothing: float, positions: int, *, xp: ArrayModule
) -> tuple[Array, Array]:
    """The loss of each row, and the gradient of their sum divided by `positions`."""
    rows = xp.arange(len(logits))
    shifted, gradient, totals = softmax(logits, xp=xp)
    losses = xp.log(totals[:, 0]) - shifted[rows, targets]
    gradient[rows, targets] -= 1 - smoothing
    if smoothing:
        losses += smoothing * (shifted[rows, targets] - shifted.mean(axis=1))
        gradient -= smoothing / logits.shape[1]
    gradient /= positions
    return losses, gradient
