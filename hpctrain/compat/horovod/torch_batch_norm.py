"""Batch normalisation over the samples of all ranks."""

from __future__ import annotations

from typing import Any

import torch

from hpctrain.compat.horovod.reduce_op import ReduceOp
from hpctrain.compat.horovod.torch_allreduce import allreduce
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase


class SyncBatchNorm(BatchNormBase):
    """Batch normalisation over the batches of all ranks together, also on CPUs.

    It takes the arguments of `torch.nn.BatchNorm1d`, and inputs with the shape (N, C, ...). N may differ between ranks.
    In training, all ranks must call the layer. It computes in float32 or higher.
    """

    def _check_input_dim(self, input: torch.Tensor) -> None:
        if input.dim() < 2:
            raise ValueError(f"expected at least 2D input (got {input.dim()}D input)")

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalise, and in training update the running mean and variance."""
        self._check_input_dim(input)
        if not self.training and self.track_running_stats:
            return super().forward(input)
        dtype = input.dtype
        input = input.float() if dtype in (torch.float16, torch.bfloat16) else input
        others = [axis for axis in range(input.dim()) if axis != 1]
        shape = [1, -1] + [1] * (input.dim() - 2)
        own = torch.tensor([input.numel() / input.shape[1]], dtype=torch.float64, device="cpu")
        count = float(allreduce(own, op=ReduceOp.Sum))
        mean = allreduce(input.sum(others), op=ReduceOp.Sum) / count
        centred = input - mean.view(shape)
        variance = allreduce(centred.square().sum(others), op=ReduceOp.Sum) / count
        if self.training and self.track_running_stats:
            self._follow(mean.detach(), variance.detach() * count / max(count - 1, 1))
        result = centred * torch.rsqrt(variance + self.eps).view(shape)
        result = result * self.weight.view(shape) + self.bias.view(shape) if self.affine else result
        return result.to(dtype)

    def _follow(self, mean: torch.Tensor, variance: torch.Tensor) -> None:
        assert self.num_batches_tracked is not None
        assert self.running_mean is not None
        assert self.running_var is not None
        self.num_batches_tracked += 1
        momentum: Any = self.momentum
        if momentum is None:  # a tensor, because reading the number would wait for the GPU
            momentum = (1 / self.num_batches_tracked.double()).to(self.running_mean.dtype)
        self.running_mean.lerp_(mean.to(self.running_mean.dtype), momentum)
        self.running_var.lerp_(variance.to(self.running_var.dtype), momentum)
