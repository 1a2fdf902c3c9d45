"""Lets torch's GradScaler work in a pipeline.

A scaler creates its scale in the first call of `scale()`, and refuses a step before. But only the last stage calls the
loss function. torch has no hook for this, so that check is replaced.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler

from hpctrain.torch_support import internals, patches


def create_scales_on_demand() -> None:
    """For all scalers of this process."""
    patches.replace(patches.SCALER, _creating_scale)


def _creating_scale(check: Any) -> Any:
    def with_scale(scaler: GradScaler, caller: str) -> Any:
        if scaler._scale is None:
            internals.create_scale(scaler, torch.device(scaler._device))
        return check(scaler, caller)

    return with_scale
