"""Cross-entropy over a large vocabulary, with one array of the size of the logits beside them instead of three."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from hpctrain.torch_support.torch_autograd import refuse_second_derivative

_CACHED_ELEMENTS = 2**18


def token_losses(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """For (..., vocabulary) logits the loss of each target, (...); 0 for a negative one."""
    losses: torch.Tensor = TokenLosses.apply(logits.flatten(0, -2), targets.flatten())  # type: ignore[no-untyped-call]
    return losses.view(targets.shape)


class TokenLosses(torch.autograd.Function):
    """A CPU computes a few rows at a time, which stay in its cache."""

    @staticmethod
    def forward(context: Any, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """From (n, vocabulary) and (n,) to (n,)."""
        context.save_for_backward(logits, targets)
        chosen = targets.clamp(min=0)[:, None]
        losses = torch.cat([logits[rows].log_softmax(1).gather(1, chosen[rows]) for rows in _rows(logits)])
        return torch.where(targets < 0, 0, -losses[:, 0])

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        """The probabilities, minus 1 at the target."""
        refuse_second_derivative("the loss of causal_lm", "write the loss in a hpctrain.Task")
        logits, targets = context.saved_tensors
        factors, result = torch.where(targets < 0, 0, gradient)[:, None], torch.empty_like(logits)
        for rows in _rows(logits):
            torch.mul(logits[rows].softmax(1), factors[rows], out=result[rows])
        return result.scatter_add_(1, targets.clamp(min=0)[:, None], -factors), None


def _rows(logits: torch.Tensor) -> Iterator[slice]:
    for_all_threads = max(_CACHED_ELEMENTS // logits.shape[1], 1) * torch.get_num_threads()
    number = for_all_threads if logits.is_cpu else 1024
    return (slice(start, start + number) for start in range(0, len(logits), number))
