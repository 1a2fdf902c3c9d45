"""Losses as sums over samples. Ranks have different numbers of samples, so sums can be added exactly, but not means."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from inspect import unwrap
from math import prod
from typing import Any, ParamSpec

from hpctrain.arrays.cache_pieces import pieces
from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import DataError, ModelError
from hpctrain.nn.module import Array, ArrayModule
from hpctrain.nn.softmax_loss import softmax_loss, wanted_shares, zero_unlabelled
from hpctrain.nn.tensor_axis import TensorAxis

P = ParamSpec("P")

Scalar = Any
"""A float. In `LOSSES`, with CuPy, a 0-D array: a job does not wait for its GPU before the backward pass."""


def _with_floats(loss: Callable[P, tuple[Any, ...]]) -> Callable[P, tuple[Any, ...]]:
    """For a user's loop, which gets the sums as numbers; `unwrap` leaves them on the GPU."""

    @wraps(loss)
    def read(*arguments: P.args, **options: P.kwargs) -> tuple[Any, ...]:
        total, gradient, *others = loss(*arguments, **options)
        return float(total), gradient, *(None if other is None else float(other) for other in others)

    return read


@dataclass(frozen=True)
class Loss:
    """A loss function with the names of its metrics.

    Attributes:
        function: in torch, from outputs and targets to the sum of each metric over the samples. For NumPy and CuPy it
            takes that library first, and returns the gradient with respect to the outputs after the summed loss.
        metrics: "loss" first.
        class_weights: if the loss is a weighted mean, a `ClassWeights` of `train/engines/build_loss.py`.
        check_targets: raises DataError for wrong ones; it gets them while they are in host memory.
    """

    function: Callable[..., Sequence[Any]]
    metrics: tuple[str, ...] = ("loss",)
    class_weights: Any = None
    check_targets: Callable[[Any], None] | None = None


@_with_floats
def cross_entropy(
    xp: ArrayModule, logits: Array, targets: Array, label_smoothing: float = 0.0, weights: Array | None = None
) -> tuple[Scalar, Array, Scalar]:
    """Compute the softmax cross-entropy loss, summed over the samples, and its gradient.

    The loss is finite for all finite logits. If a sample has several positions, its loss is the mean over these
    positions. As the `loss_fn` of `hpctrain.forward_backward`, pass `functools.partial(nn.cross_entropy, xp)`.

    A negative target, such as -1 or -100, marks a sample or a position without a label. It has the loss 0 and the
    gradient 0, and is never correct. It still counts in the number of samples or positions by which a mean divides.

    Args:
        xp: the module `numpy` or `cupy`.
        logits: the outputs of the model, with the shape (n, classes) or (n, ..., classes). n may be 0. The classes are
            on the last axis, whereas torch has them on the second axis.
        targets: the class numbers as integers, with the shape (n,) or (n, ...).
        label_smoothing: the fraction of each target that is spread evenly over all classes, from 0 to 1. See Szegedy et
            al. 2016, "Rethinking the Inception architecture for computer vision", section 7.
        weights: a factor for each class, as in torch, with the shape (classes,).

    Returns:
        Three values: the sum of the losses of the samples, the gradient of that sum with respect to the logits, and the
        number of correct samples. A sample is correct if its target has the largest logit. A sample with several
        positions counts with the fraction of its positions that are correct.

    Raises ModelError if the shapes do not fit, or if a target is too large. On a GPU, a target that is too large gives
    the loss NaN instead.

    Example:
        logits, targets = np.array([[2.0, 0.0], [1.0, 0.0]]), np.array([0, 1])
        loss, gradient, num_correct = hpctrain.nn.cross_entropy(np, logits, targets)
        assert gradient.shape == logits.shape and num_correct == 1
    """
    shape = logits.shape
    logits, targets, positions = _rows(logits, targets, shape[-1] if shape else 0, weights)
    losses, gradient, best = softmax_loss(xp, logits, targets, label_smoothing, weights, positions)
    num_correct = as_scalar((best == targets).sum())
    return as_scalar(losses.sum(dtype="float64")) / positions, gradient.reshape(shape), num_correct / positions


def _rows(logits: Array, targets: Array, classes: int, weights: Array | None) -> tuple[Array, Array, int]:
    """The logits with a row for each target, the flat targets, and their number in a sample. Raises ModelError."""
    if targets.dtype.kind not in "iu":
        raise ModelError(
            f"cross_entropy got targets of {targets.dtype}, but needs the number of each class: convert labels with "
            'astype("int64"), and one-hot targets with argmax(-1)'
        )
    if not classes or _without_ones(logits.shape[:-1]) != _without_ones(targets.shape):
        raise ModelError(
            f"cross_entropy got logits of shape {logits.shape} and targets of shape {targets.shape}, but the logits "
            "need the shape of the targets and then an axis of classes: move the classes to the last axis"
        )
    if weights is not None and weights.shape != (classes,):
        raise ModelError(f"cross_entropy got weights of shape {weights.shape}, but needs one for each of {classes}")
    flat = targets.reshape(-1) if targets.dtype == "int64" else targets.reshape(-1).astype("int64")
    if len(flat) and not gpu_arrays_of(flat) and (largest := int(flat.max())) >= classes:
        raise ModelError(
            f"cross_entropy got the target {largest}, but the model has outputs for the classes 0 to {classes - 1}: "
            "number the classes from 0, or give the model more outputs"
        )
    return logits.reshape(len(flat), logits.shape[-1]), flat, _sample_size(targets)


def _without_ones(shape: tuple[int, ...]) -> list[int]:
    """Axes of length 1 after the first change no result, as in targets of shape (n, 1)."""
    return [*shape[:1], *(length for length in shape[1:] if length != 1)]


def _sample_size(array: Array) -> int:
    """The divisor of the mean over a sample. A sample without elements has the loss 0."""
    return max(prod(array.shape[1:]), 1)


def weighted_targets(classes: Any, targets: Any, weights: Any, label_smoothing: float) -> tuple[Any, Any]:
    """The factors of the log-probabilities of some `classes` in a weighted loss, (n, those), and their sums over all.

    Arrays of any library, also torch.
    """
    of_target, spread = weights[targets] * (1 - label_smoothing), weights * (label_smoothing / len(weights))
    return (targets[:, None] == classes) * of_target[:, None] + spread[classes], of_target + spread.sum()


@dataclass(frozen=True)
class SplitClasses:
    """Classes whose logits are divided among ranks, such as the tokens of a large vocabulary.

    Attributes:
        axis: the ranks.
        own: the classes of this rank, a block of all.
        number: of all classes.
    """

    axis: TensorAxis
    own: range
    number: int


def split_cross_entropy(
    xp: ArrayModule,
    logits: Array,
    targets: Array,
    classes: SplitClasses,
    label_smoothing: float = 0.0,
    weights: Array | None = None,
) -> tuple[Scalar, Array, Scalar]:
    """`cross_entropy` for logits whose classes are divided among ranks: no rank ever has the logits of all classes.

    For each row ranks exchange four numbers in one message: their largest logit, the sum of exponentials relative to
    it, the logit of the target if they have it (with smoothing, the mean of logits weighted by the smoothed target),
    and their first class with the largest logit.

    Args:
        xp: numpy or cupy.
        logits: (n, own classes), or (n, positions, own classes); n may be 0.
        targets: (n,) or (n, positions) int64 class numbers, among all.
        classes: which rank has which classes.
        label_smoothing, weights: as in `cross_entropy`.

    Returns the same as `cross_entropy`, with the gradient with respect to this rank's logits. All ranks of the axis.
    """
    shape = logits.shape
    logits, targets, positions = _rows(logits, targets, classes.number, weights)
    rows = xp.arange(len(logits))
    _, share, spread, mass = wanted_shares(xp, targets, classes.number, label_smoothing, weights, logits.dtype)
    is_here = (classes.own.start <= targets) & (targets < classes.own.stop)
    places = (targets - classes.own.start) * is_here
    share, spread = share * is_here, spread[classes.own.start : classes.own.stop]
    largest = logits.max(axis=1)
    gradient = xp.exp(logits - largest[:, None])
    first = logits.argmax(axis=1) + classes.own.start
    of_own = xp.where(is_here, logits[rows, places], 0.0) * share.astype("float64")
    if label_smoothing:
        of_own += logits @ spread
    statistics = [largest, gradient.sum(axis=1), of_own, first]
    # float64 represents all class numbers exactly
    statistics = classes.axis.gather(xp.stack([its.astype("float64") for its in statistics], axis=1))
    maxima, sums, of_target, first = statistics.reshape(len(logits), classes.axis.size, 4).transpose(2, 0, 1)
    maximum = maxima.max(axis=1)
    totals = (sums * xp.exp(maxima - maximum[:, None])).sum(axis=1)
    losses = mass * (xp.log(totals) + maximum) - of_target.sum(axis=1)
    gradient *= (xp.exp(largest - maximum) * mass / totals / positions).astype(gradient.dtype)[:, None]
    gradient[rows, places] -= share / positions
    if label_smoothing:
        gradient -= spread / positions
    zero_unlabelled(xp, losses, gradient, targets)
    num_correct = as_scalar((first[rows, maxima.argmax(axis=1)] == targets).sum())
    return as_scalar(losses.sum()) / positions, gradient.reshape(shape), num_correct / positions


@_with_floats
def binary_cross_entropy(
    xp: ArrayModule, logits: Array, targets: Array, weights: Array | None = None, *, check: bool = True
) -> tuple[Scalar, Array, Scalar]:
    """Compute the sigmoid cross-entropy loss for yes-or-no labels, summed over the samples, and its gradient.

    The loss of a sample is the mean over its labels.

    Args:
        xp: the module `numpy` or `cupy`.
        logits: the outputs of the model before a sigmoid, with the shape (n, ...), such as (n, labels).
        targets: numbers from 0 to 1, with the same shape.
        weights: a factor for the positive targets of each label, like `pos_weight` in torch. It is broadcast to
            the logits, so it has a shape such as (labels,), or (channels, 1, 1) for images.
        check: whether to raise DataError if a target is below 0 or above 1.

    Returns:
        Three values: the sum of the losses of the samples, the gradient of that sum with respect to the logits, and the
        number of correct samples. A sample counts with the fraction of its labels that are correct. A label is correct
        if `logit > 0` agrees with `target > 0.5`.

    Raises ModelError if the shapes differ.
    """
    targets = _like_outputs(targets, logits)
    if weights is not None:
        weights = xp.asarray(weights)
        sides = zip(weights.shape[::-1], logits.shape[::-1], strict=False)
        if weights.ndim > logits.ndim or any(own not in (1, wanted) for own, wanted in sides):
            raise ModelError(f"weights of shape {weights.shape} cannot be broadcast to logits of shape {logits.shape}")
        weights = xp.broadcast_to(weights.astype(logits.dtype), logits.shape)
    if check:
        check_binary(targets)
    num_labels, gradient = _sample_size(logits), xp.empty(logits.shape, logits.dtype)
    total = num_correct = 0.0
    for index in pieces(logits):
        x, wanted = logits[index], targets[index]
        ones, zeros = wanted if weights is None else wanted * weights[index], 1 - wanted
        both, is_positive, small = ones + zeros, x > 0, xp.exp(-abs(x))
        divisor = small + 1
        # log1p(small), which NumPy computes many times slower. The second term undoes the rounding of the divisor.
        common = xp.log(divisor) + (small - (divisor - 1)) / divisor
        above = xp.maximum(x, 0)
        total += as_scalar((ones * (above - x) + zeros * above + both * common).sum(dtype="float64"))
        sigmoid = xp.maximum(small, is_positive) / divisor
        gradient[index] = (sigmoid * both - ones) / num_labels
        num_correct += as_scalar((is_positive == (wanted > 0.5)).sum())
    return total / num_labels, gradient, num_correct / num_labels


def _like_outputs(targets: Array, outputs: Array) -> Array:
    """The targets with the dtype of the outputs, which their gradient must have. Raises ModelError."""
    if outputs.shape != targets.shape:  # arithmetic would silently broadcast
        raise ModelError(f"the model's outputs have shape {outputs.shape} and the targets {targets.shape}")
    if outputs.dtype.kind != "f":
        raise ModelError(f'the outputs are {outputs.dtype}, but a loss needs real numbers: use astype("float32")')
    return targets if targets.dtype == outputs.dtype else targets.astype(outputs.dtype)


def check_binary(targets: Any) -> None:
    """Raise DataError unless all are from 0 to 1. An array of any library."""
    if bool((is_outside := (targets < 0) | (targets > 1)).any()):
        raise DataError(
            f'training.loss is "binary_cross_entropy", but a target is {float(targets[is_outside][0]):g}: it needs 0 '
            'and 1, or probabilities; for other labels use "cross_entropy"'
        )


@_with_floats
def mean_squared_error(xp: ArrayModule, outputs: Array, targets: Array) -> tuple[Scalar, Array, None]:
    """Compute the squared error, summed over the samples, and its gradient.

    The loss of a sample is the mean over its outputs.

    Args:
        xp: the module `numpy` or `cupy`.
        outputs: the outputs of the model, with the shape (n, ...). n may be 0.
        targets: the true values, with the same shape.

    Returns:
        Three values: the sum of the losses of the samples, the gradient of that sum with respect to the outputs, and
        None. The None stands where the other losses return the number of correct samples.

    Raises ModelError if the shapes differ.

    Example:
        outputs, targets = np.array([[1.0], [3.0]]), np.array([[0.0], [1.0]])
        loss, gradient, _ = hpctrain.nn.mean_squared_error(np, outputs, targets)
        assert loss == 1 + 4 and gradient.tolist() == [[2], [4]]
    """
    difference = outputs - _like_outputs(targets, outputs)
    num_outputs = _sample_size(outputs)
    loss = 0.0
    for index in pieces(difference):
        loss += as_scalar(xp.square(difference[index]).sum(dtype="float64"))
    difference *= 2 / num_outputs
    return loss / num_outputs, difference, None


@_with_floats
def reconstruction(xp: ArrayModule, outputs: Array, targets: Array) -> tuple[Scalar, Array, Scalar]:
    """The squared error of `mean_squared_error`, and a relative error that does not depend on units.

    Outputs and targets are (n, outputs), of one dtype.

    Returns the sum of the samples' losses, its gradient with respect to the outputs, and the sum over samples of
    |output - target| / |target| (of |output - target| if the target is 0).
    """
    loss, gradient, _ = unwrap(mean_squared_error)(xp, outputs, targets)
    distances, lengths = (xp.sqrt(sum_over(xp.square(its), (1,))) for its in (outputs - targets, targets))
    return loss, gradient, as_scalar((distances / (lengths + (lengths == 0))).sum(dtype="float64"))


@_with_floats
def adversarial(xp: ArrayModule, outputs: Array, targets: Array) -> tuple[Scalar, Array, Scalar, Scalar, Scalar]:
    """The sum of the losses of the three models in `hpctrain.nn.adversarial`.

    `outputs` are theirs, (n, 3 + 2 classes), and `targets` the numbers of the classes, (n,).

    Discriminator and generator use the cross-entropy of the discriminator's scores: the first is trained to recognise
    real samples, the second to generate samples that are classified as real (Goodfellow et al. 2014, section 3, the
    form that does not saturate).

    Returns the sum of the samples' losses, its gradient, the number of generated samples that the classifier assigns to
    the requested class, the number of real samples it classifies correctly, and the generator's part of the loss.
    """
    num_classes = (outputs.shape[1] - 3) // 2
    signs = xp.asarray([-1, 1, -1]).astype(outputs.dtype)  # real, generated, generated but to be classified as real
    signed = outputs[:, :3] * signs
    losses = xp.maximum(signed, 0) + xp.log1p(xp.exp(-abs(signed)))
    gradient = xp.zeros_like(outputs)
    gradient[:, :3] = signs * (xp.tanh(signed * 0.5) * 0.5 + 0.5)
    of_real, of_drawn = outputs[:, 3 : 3 + num_classes], outputs[:, 3 + num_classes :]
    loss, gradient[:, 3 : 3 + num_classes], num_right = unwrap(cross_entropy)(xp, of_real, targets)
    loss += as_scalar(losses.sum(dtype="float64"))
    num_as_asked = as_scalar((of_drawn.argmax(axis=1) == targets).sum())
    return loss, gradient, num_as_asked, num_right, as_scalar(losses[:, 2].sum(dtype="float64"))


LOSSES: Mapping[str, Loss] = {
    "adversarial": Loss(unwrap(adversarial), ("loss", "accuracy", "classifier_accuracy", "generator_loss")),
    "binary_cross_entropy": Loss(
        partial(unwrap(binary_cross_entropy), check=False), ("loss", "accuracy"), check_targets=check_binary
    ),
    "cross_entropy": Loss(unwrap(cross_entropy), ("loss", "accuracy")),
    "mse": Loss(unwrap(mean_squared_error)),
    "reconstruction": Loss(unwrap(reconstruction), ("loss", "reconstruction_error")),
}
"""By the names in `hpctrain.job.sections.training`."""
