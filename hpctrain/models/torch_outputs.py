"""Checks that the outputs of a user's own model fit its loss, with clear error messages."""

from __future__ import annotations

from math import prod
from typing import Any

import torch

from hpctrain.errors import ModelError

_BYTES = 256
_MOST_FOR_BYTES = 1024  # a vocabulary of bytes may have special tokens, and be padded


def check_outputs(outputs: Any, targets: torch.Tensor, num_classes: int | None) -> None:
    """Raise ModelError if outputs do not fit the targets, or are not scores.

    Torch's own errors would be misleading, or it would train silently on pairs of numbers from different samples.

    Args:
        outputs: of the model, for at least one sample.
        targets: (n,) or (n, positions) class numbers, or (n, outputs) values.
        num_classes: None for a regression.
    """
    expected = tuple(targets.shape) if num_classes is None else (*targets.shape, num_classes)
    meaning = "numbers to predict" if num_classes is None else f"scores of {num_classes} classes"
    wanted = f"but must return one tensor of shape {expected}: {meaning} for each of {len(targets)} samples"
    if not isinstance(outputs, torch.Tensor):
        raise ModelError(f"the model returns a {type(outputs).__name__}, {wanted}")
    shape = tuple(outputs.shape)
    if num_classes is None:
        fits = shape[:1] == expected[:1] and prod(shape) == prod(expected)
    else:
        fits = shape[:-1] == expected[:-1] and shape[-1] >= num_classes
    if not fits:
        raise ModelError(f"the model returns a tensor of shape {shape}, {wanted}")
    if num_classes == _BYTES and targets.dim() == 2 and shape[-1] > _MOST_FOR_BYTES:
        raise ModelError(
            f"the model returns {shape[-1]:,} scores for each position, so it expects the tokens of a tokenizer, but "
            f'this text is read as {_BYTES} kinds of bytes: use task.kind="causal_lm" with model.pretrained, or a '
            f"model with {_BYTES} scores"
        )
    if num_classes is not None and num_classes > 1 and _are_shares(outputs.detach()):
        raise ModelError(
            "the model returns probabilities, but the loss expects scores and applies softmax itself: remove "
            "the softmax at the end of the model"
        )


def _are_shares(outputs: torch.Tensor) -> bool:
    sums = outputs.float().sum(-1)
    return bool((outputs >= 0).all()) and torch.allclose(sums, torch.ones_like(sums), atol=1e-2)
