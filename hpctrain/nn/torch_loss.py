"""The built-in losses in torch, as sums over samples; `hpctrain.nn.loss` has the same for NumPy and CuPy.

Each function takes outputs and targets, and returns the sum of each metric as a tensor with one number, the loss first.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod

import torch

from hpctrain.nn.loss import Loss, check_binary


def cross_entropy(
    outputs: torch.Tensor, targets: torch.Tensor, label_smoothing: float = 0.0, weights: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Summed loss and number of correct predictions, for outputs (n, classes) or (n, positions, classes).

    Targets are int64 class numbers, (n,) or (n, positions).
    """
    classes = outputs.shape[-1]
    positions = targets.numel() // max(len(targets), 1) or 1
    flat = outputs if outputs.ndim == 2 else outputs.reshape(-1, classes)  # a view would add a node to the graph
    wanted = targets.flatten()
    summed = torch.nn.functional.cross_entropy(flat, wanted, weights, reduction="sum", label_smoothing=label_smoothing)
    num_right = (flat.detach().argmax(1) == wanted).sum(dtype=torch.float64)
    if positions == 1:
        return summed, num_right
    return summed / positions, num_right / positions


def binary_cross_entropy(
    outputs: torch.Tensor, targets: torch.Tensor, weights: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor]:
    """`hpctrain.nn.loss.binary_cross_entropy`, without the gradient."""
    logits, num_labels = outputs.reshape(targets.shape), prod(targets.shape[1:])
    summed = torch.nn.functional.binary_cross_entropy_with_logits(logits, targets, reduction="sum", pos_weight=weights)
    return summed / num_labels, ((logits.detach() > 0) == (targets > 0.5)).sum(dtype=torch.float64) / num_labels


def mean_squared_error(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor]:
    """Sum over samples of the squared error, averaged over the outputs of a sample; no prediction counts as correct.

    Targets are real numbers, (n, outputs), and outputs have as many elements.
    """
    return (((outputs.reshape(targets.shape) - targets) ** 2).mean(tuple(range(1, targets.ndim))).sum(),)


def reconstruction(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """`hpctrain.nn.loss.reconstruction`, without the gradient."""
    difference, wanted = outputs.detach().reshape(targets.shape) - targets, targets.norm(dim=1)
    return *mean_squared_error(outputs, targets), (difference.norm(dim=1) / (wanted + (wanted == 0))).sum()


def adversarial(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """`hpctrain.nn.loss.adversarial`, without the gradient."""
    num_classes = (outputs.shape[1] - 3) // 2
    real, drawn, for_generator = outputs[:, 0], outputs[:, 1], outputs[:, 2]
    of_real, of_drawn = outputs[:, 3 : 3 + num_classes], outputs[:, 3 + num_classes :]
    generator_loss = -torch.nn.functional.logsigmoid(for_generator).sum()
    discriminator_loss = -torch.nn.functional.logsigmoid(torch.cat([real, -drawn])).sum()
    loss, num_right = cross_entropy(of_real, targets)
    num_as_asked = (of_drawn.detach().argmax(1) == targets).sum()
    return loss + discriminator_loss + generator_loss, num_as_asked, num_right, generator_loss.detach()


LOSSES: Mapping[str, Loss] = {
    "adversarial": Loss(adversarial, ("loss", "accuracy", "classifier_accuracy", "generator_loss")),
    "binary_cross_entropy": Loss(binary_cross_entropy, ("loss", "accuracy"), check_targets=check_binary),
    "cross_entropy": Loss(cross_entropy, ("loss", "accuracy")),
    "mse": Loss(mean_squared_error),
    "reconstruction": Loss(reconstruction, ("loss", "reconstruction_error")),
}
"""By the names in `hpctrain.job.sections.training`."""
