"""The passes of `forward_backward`: `TorchChunks` with the loss function of a user's own loop."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch

from hpctrain.parallel.pipeline.torch_passes import TorchChunks, TorchPass
from hpctrain.parallel.torch_part import plain
from hpctrain.tracing.torch_pytree import each_tensor, tensors_in


class LoopChunks(TorchChunks):
    """Implements `Chunks`."""

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """The zeros of a placeholder are no samples, so the loss function must not see them.

        It gets empty tensors: then the backward pass needs the same weights and layers as on the other ranks.
        """
        if not forward_pass.batch.is_placeholder:
            return super().loss(forward_pass)
        outputs, loss = forward_pass.result, None
        with suppress(Exception):  # functions need not support empty tensors
            (loss,) = self.loss_fn(*each_tensor((outputs, forward_pass.batch.targets), _without_samples))
        if loss is None or not (loss.requires_grad and loss.isfinite()):
            with plain():
                loss = sum(output.sum() for output in tensors_in(outputs))
        forward_pass.result = loss
        return [0.0]


def _without_samples(tensor: torch.Tensor) -> torch.Tensor:
    return tensor[:0] if tensor.dim() else tensor
