"""Checks that the outputs of a user's own model fit its loss, with clear error messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import Any

from hpctrain.arrays.library import package_of
from hpctrain.errors import ModelError

_BYTES = 256
_MOST_FOR_BYTES = 1024  # a vocabulary of bytes may have special tokens, and be padded


def check_outputs(outputs: Any, targets: Any, num_classes: int | None) -> None:
    """Raise ModelError if outputs do not fit the targets, or are not scores.

    The library's own errors would be misleading, or it would train silently on pairs of numbers from different samples.

    Args:
        outputs: of the model, for at least one sample.
        targets: (n,) or (n, positions) class numbers, or (n, outputs) values; of torch, NumPy or CuPy.
        num_classes: None for a regression.
    """
    expected = tuple(targets.shape) if num_classes is None else (*targets.shape, num_classes)
    meaning = "numbers to predict" if num_classes is None else f"scores of {num_classes} classes"
    is_torch = package_of(targets) == "torch"
    kind = "tensor" if is_torch else "array"
    wanted = f"but must return one {kind} of shape {expected}: {meaning} for each of {len(targets)} samples"
    if package_of(outputs) != package_of(targets):
        raise ModelError(f"the model returns a {type(outputs).__name__}, {wanted}")
    shape = tuple(outputs.shape)
    if num_classes is None:
        fits = shape[:1] == expected[:1] and prod(shape) == prod(expected)
    else:
        fits = shape[:-1] == expected[:-1] and shape[-1] >= num_classes
    if not fits:
        raise ModelError(f"the model returns {'a' if is_torch else 'an'} {kind} of shape {shape}, {wanted}")
    if num_classes == _BYTES and targets.ndim == 2 and shape[-1] > _MOST_FOR_BYTES:
        raise ModelError(
            f"the model returns {shape[-1]:,} scores for each position, so it expects the tokens of a tokenizer, but "
            f'this text is read as {_BYTES} kinds of bytes: use task.kind="causal_lm" with model.pretrained, or a '
            f"model with {_BYTES} scores"
        )
    if num_classes is not None and num_classes > 1 and _are_shares(outputs.detach().float() if is_torch else outputs):
        raise ModelError(
            "the model returns probabilities, but the loss expects scores and applies softmax itself: remove "
            "the softmax at the end of the model. Your own loss must apply it too, because predictions do"
        )


class AfterOutputCheck:
    """A loss function for NumPy or CuPy, which calls `check_outputs` the first time."""

    def __init__(self, function: Callable[..., Sequence[Any]], num_classes: int | None) -> None:
        self._function, self._num_classes = function, num_classes
        self._is_checked = False

    def __call__(self, xp: Any, outputs: Any, targets: Any) -> Sequence[Any]:
        """See `Loss`."""
        if not self._is_checked:
            check_outputs(outputs, targets, self._num_classes)
            self._is_checked = True
        return self._function(xp, outputs, targets)


def _are_shares(outputs: Any) -> bool:
    return bool((outputs >= 0).all()) and bool((abs(outputs.sum(-1) - 1) <= 1e-2).all())
