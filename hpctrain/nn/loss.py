"""Losses as sums over samples. Ranks have different numbers of samples, so sums can be added exactly, but not means."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from inspect import unwrap
from math import prod
from typing import Any, ParamSpec

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import DataError, ModelError
from hpctrain.nn.module import Array, ArrayModule
from hpctrain.nn.softmax_loss import softmax, softmax_loss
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

    Args:
        xp: the module `numpy` or `cupy`.
        logits: the outputs of the model, with the shape (n, classes) or (n, positions, classes). n may be 0.
        targets: the class numbers as int64, with the shape (n,) or (n, positions).
        label_smoothing: the fraction of each target that is spread evenly over all classes, from 0 to 1. See Szegedy et
            al. 2016, "Rethinking the Inception architecture for computer vision", section 7.
        weights: a factor for each class, as in torch, with the shape (classes,).

    Returns:
        Three values: the sum of the losses of the samples, the gradient of that sum with respect to the logits, and the
        number of correct samples. A sample is correct if its target has the largest logit. A sample with several
        positions counts with the fraction of its positions that are correct.

    Example:
        logits, targets = np.array([[2.0, 0.0], [1.0, 0.0]]), np.array([0, 1])
        loss, gradient, num_correct = hpctrain.nn.cross_entropy(np, logits, targets)
        assert gradient.shape == logits.shape and num_correct == 1
    """
    shape, positions = logits.shape, prod(targets.shape[1:])
    logits, targets = logits.reshape(-1, shape[-1]), targets.reshape(-1)
    num_correct = as_scalar((logits.argmax(axis=1) == targets).sum())
    if weights is not None:
        shifted, gradient, totals = softmax(logits, xp=xp)
        wanted, mass = weighted_targets(xp.arange(shape[-1]), targets, weights, label_smoothing)
        losses = mass * xp.log(totals[:, 0]) - (wanted * shifted).sum(axis=1)
        gradient = (gradient * mass[:, None] - wanted) / positions
    else:
        losses, gradient = softmax_loss(logits, targets, label_smoothing, positions, xp=xp)
    return as_scalar(losses.sum(dtype="float64")) / positions, gradient.reshape(shape), num_correct / positions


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
    shape, positions = logits.shape, prod(targets.shape[1:])
    logits, targets = logits.reshape(-1, shape[-1]), targets.reshape(-1)
    rows = xp.arange(len(logits))
    is_here = (classes.own.start <= targets) & (targets < classes.own.stop)
    places = (targets - classes.own.start) * is_here
    largest = logits.max(axis=1)
    gradient = xp.exp(logits - largest[:, None])
    first = logits.argmax(axis=1) + classes.own.start
    of_own = logits[rows, places] * is_here
    if weights is not None:
        own = xp.arange(classes.own.start, classes.own.stop)
        wanted, mass = weighted_targets(own, targets, weights, label_smoothing)
        of_own = (wanted * logits).sum(axis=1)
    elif label_smoothing:
        of_own = (1 - label_smoothing) * of_own + label_smoothing / classes.number * logits.sum(axis=1)
    statistics = [largest, gradient.sum(axis=1), of_own, first]
    # float64 represents all class numbers exactly
    statistics = classes.axis.gather(xp.stack([its.astype("float64") for its in statistics], axis=1))
    maxima, sums, of_target, first = statistics.reshape(len(logits), classes.axis.size, 4).transpose(2, 0, 1)
    maximum = maxima.max(axis=1)
    totals = (sums * xp.exp(maxima - maximum[:, None])).sum(axis=1)
    losses = xp.log(totals) + maximum - of_target.sum(axis=1)
    gradient *= (xp.exp(largest - maximum) / totals).astype(gradient.dtype)[:, None]
    num_correct = as_scalar((first[rows, maxima.argmax(axis=1)] == targets).sum())
    if weights is not None:
        loss = (mass * (xp.log(totals) + maximum) - of_target.sum(axis=1)).sum()
        gradient = (gradient * mass[:, None] - wanted) / positions
        return as_scalar(loss) / positions, gradient.reshape(shape), num_correct / positions
    gradient[rows, places] -= is_here.astype(gradient.dtype) * (1 - label_smoothing)
    if label_smoothing:
        gradient -= label_smoothing / classes.number
    gradient /= positions
    return as_scalar(losses.sum()) / positions, gradient.reshape(shape), num_correct / positions


@_with_floats
def binary_cross_entropy(
    xp: ArrayModule, logits: Array, targets: Array, weights: Array | None = None, *, check: bool = True
) -> tuple[Scalar, Array, Scalar]:
    """Compute the sigmoid cross-entropy loss for yes-or-no labels, summed over the samples, and its gradient.

    The loss of a sample is the mean over its labels.

    Args:
        xp: the module `numpy` or `cupy`.
        logits: the outputs of the model before a sigmoid, with the shape (n, labels).
        targets: numbers from 0 to 1, with the same shape.
        weights: a factor for the positive targets of each label, like `pos_weight` in torch, with the shape (labels,).
        check: whether to raise DataError if a target is below 0 or above 1.

    Returns:
        Three values: the sum of the losses of the samples, the gradient of that sum with respect to the logits, and the
        number of correct samples. A sample counts with the fraction of its labels that are correct. A label is correct
        if `logit > 0` agrees with `target > 0.5`.

    Raises ModelError if the shapes differ.
    """
    if logits.shape != targets.shape:
        raise ModelError(f"the model's outputs have shape {logits.shape} and the targets {targets.shape}")
    if check:
        check_binary(targets)
    ones, zeros, num_labels = targets if weights is None else targets * weights, 1 - targets, logits.shape[1]
    common = xp.log1p(xp.exp(-abs(logits)))
    losses = ones * (xp.maximum(-logits, 0) + common) + zeros * (xp.maximum(logits, 0) + common)
    gradient = ((xp.tanh(logits * 0.5) * 0.5 + 0.5) * (ones + zeros) - ones) / num_labels
    num_correct = as_scalar(((logits > 0) == (targets > 0.5)).sum())
    return as_scalar(losses.sum(dtype="float64")) / num_labels, gradient, num_correct / num_labels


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
        outputs: the outputs of the model, with the shape (n, outputs). n may be 0.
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
    if outputs.shape != targets.shape:  # the subtraction would silently broadcast
        raise ModelError(f"the model's outputs have shape {outputs.shape} and the targets {targets.shape}")
    difference = outputs - targets
    num_outputs = outputs.shape[1]
    loss = as_scalar(xp.square(difference).sum(dtype="float64")) / num_outputs
    return loss, difference * (2 / num_outputs), None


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
