"""Outputs of a user's own model fit to the targets, or are refused by what they are."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from hpctrain.errors import ModelError
from hpctrain.models.outputs import check_outputs

CLASSES, TOKENS, VALUES = torch.zeros(5, dtype=torch.int64), torch.zeros(5, 4, dtype=torch.int64), torch.zeros(5, 2)
SCORES = torch.linspace(-1, 1, 15).reshape(5, 3)


@pytest.mark.parametrize(
    ("outputs", "targets", "num_classes"),
    [
        (SCORES, CLASSES, 3),
        (SCORES, CLASSES, 2),  # a vocabulary may be rounded up
        (SCORES.log_softmax(1), CLASSES, 3),  # of which softmax makes the same probabilities
        (torch.randn(5, 4, 3), TOKENS, 3),
        (torch.ones(5, 1), CLASSES, 1),
        (torch.randn(5, 2, 1), VALUES, None),
        (torch.randn(5), torch.zeros(5, 1), None),
    ],
)
def test_what_fits(outputs: torch.Tensor, targets: torch.Tensor, num_classes: int | None) -> None:
    """And with a sample less it does not."""
    check_outputs(outputs, targets, num_classes)
    with pytest.raises(ModelError, match=r"shape \(4,.*for each of 5 samples"):
        check_outputs(outputs[1:], targets, num_classes)


@pytest.mark.parametrize(
    ("outputs", "targets", "num_classes", "message"),
    [
        ((SCORES, SCORES), CLASSES, 3, r"a tuple, but must return one tensor of shape \(5, 3\): scores of 3 classes"),
        (SCORES[:, :1], CLASSES, 2, r"shape \(5, 1\), but must .* \(5, 2\)"),
        (torch.randn(5, 3, 4), TOKENS, 3, r"shape \(5, 3, 4\), but must .* \(5, 4, 3\)"),
        (torch.randn(2, 5), VALUES, None, r"shape \(2, 5\), but must .* \(5, 2\): numbers to predict"),
        (torch.randn(5, 3), VALUES, None, r"shape \(5, 3\)"),
        (SCORES.softmax(1), CLASSES, 3, "remove the softmax"),
    ],
)
def test_what_does_not(outputs: Any, targets: torch.Tensor, num_classes: int | None, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        check_outputs(outputs, targets, num_classes)


def test_a_vocabulary_of_tokens_is_refused_for_bytes() -> None:
    targets = torch.zeros(2, 3, dtype=torch.int64)
    check_outputs(torch.randn(2, 3, 320), targets, 256)
    with pytest.raises(ModelError, match=r'50,257 scores for each position.* bytes: use task\.kind="causal_lm"'):
        check_outputs(torch.randn(2, 3, 50257), targets, 256)
