"""Cross-entropy over a large vocabulary, with one array of the size of the logits beside them instead of three."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from hpctrain.torch_support.torch_autograd import refuse_second_derivative

_CACHED_ELEMENTS = 2**18
_ROWS_ON_GPU = 1024


def token_losses(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """For (..., vocabulary) logits the loss of each target, (...); 0 for a negative one."""
    losses: torch.Tensor = TokenLosses.apply(logits.flatten(0, -2), targets.flatten())  # type: ignore[no-untyped-call,unused-ignore]
    return losses.view(targets.shape)


def plain_token_losses(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """The same for (n, vocabulary) logits, for `torch.compile`, which reads them once in each pass and widens none."""
    wide = logits.to(torch.promote_types(logits.dtype, torch.float32))
    return cross_entropy(wide, targets.clamp(min=-1), ignore_index=-1, reduction="none")


class TokenLosses(torch.autograd.Function):
    """A CPU computes a few rows at a time, which stay in its cache. Logits of 16 bits are widened only then."""

    @staticmethod
    def forward(context: Any, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """From (n, vocabulary) and (n,) to (n,)."""
        context.save_for_backward(logits, targets)
        dtype = torch.promote_types(logits.dtype, torch.float32)
        chosen = targets.clamp(min=0)[:, None]
        losses = torch.cat([logits[rows].log_softmax(1, dtype).gather(1, chosen[rows]) for rows in _rows(logits)])
        return torch.where(targets < 0, 0, -losses[:, 0])

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        """The probabilities, minus 1 at the target."""
        refuse_second_derivative("the loss of causal_lm", "write the loss in a hpctrain.Task")
        logits, targets = context.saved_tensors
        factors, result = torch.where(targets < 0, 0, gradient)[:, None], torch.empty_like(logits)
        chosen = targets.clamp(min=0)[:, None]
        for rows in _rows(logits):
            weighted = logits[rows].softmax(1, gradient.dtype).mul_(factors[rows])
            result[rows] = weighted.scatter_add_(1, chosen[rows], -factors[rows])
        return result, None


def _rows(logits: torch.Tensor) -> Iterator[slice]:
    for_all_threads = max(_CACHED_ELEMENTS // logits.shape[1], 1) * torch.get_num_threads()
    number = for_all_threads if logits.is_cpu else _ROWS_ON_GPU
    return (slice(start, start + number) for start in range(0, len(logits), number))
