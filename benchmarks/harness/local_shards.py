"""Fused SGD for FSDP2 and DTensor, which have no rule for its kernel: it runs on their local tensors instead."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import nn


def on_local_shards(
    model: nn.Module, optimizer_of: Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer]
) -> torch.optim.Optimizer:
    """An optimizer for a model with DTensors. Its step also clears their gradients."""
    from torch.distributed.tensor import DTensor

    split = [parameter for parameter in model.parameters() if isinstance(parameter, DTensor)]
    whole = [parameter for parameter in model.parameters() if not isinstance(parameter, DTensor)]
    shards = [nn.Parameter(parameter.detach().to_local()) for parameter in split]

    def take_gradients(*_: object) -> None:
        for parameter, shard in zip(split, shards, strict=True):
            shard.grad = parameter.grad.to_local()
            parameter.grad = None

    optimizer = optimizer_of(iter([*shards, *whole]))
    optimizer.register_step_pre_hook(take_gradients)
    return optimizer
