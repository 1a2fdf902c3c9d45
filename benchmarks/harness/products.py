"""Gives a peer the matrix products that hpctrain's jobs have by default."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.torch_support import kernels

if TYPE_CHECKING:
    from torch import nn


def use_faster_products(model: nn.Module) -> None:
    """For the rest of the process. As in a job, a narrow model keeps torch's own kernels."""
    kernels.add_model(model.parameters())
    kernels.choose("auto")
