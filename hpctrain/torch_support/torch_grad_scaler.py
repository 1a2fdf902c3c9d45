"""Lets torch's GradScaler work in a pipeline.

A scaler creates its scale in the first call of `scale()`, and refuses a step before. But only the last stage calls the
loss function. torch has no hook for this, so that check is replaced.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler


@cache
def create_scales_on_demand() -> None:
    """For all scalers of this process."""
    check = GradScaler._check_scale_growth_tracker

    def with_scale(scaler: GradScaler, caller: str) -> Any:
        if scaler._scale is None:
            scaler._lazy_init_scale_growth_tracker(torch.device(scaler._device))
        return check(scaler, caller)

    GradScaler._check_scale_growth_tracker = with_scale  # type: ignore[method-assign,assignment]
