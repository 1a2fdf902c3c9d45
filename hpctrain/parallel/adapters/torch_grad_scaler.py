"""Lets torch's GradScaler work in a pipeline, where it would refuse some stages. It has no hooks for this.

Only the last stage calls `scale()`, in the loss function, which is where a scaler creates its scale. And the optimizer
of a stage only lists its own parameters, of which none may have a gradient.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.amp.grad_scaler import GradScaler

_OF_OTHER_STAGES: WeakKeyDictionary[torch.optim.Optimizer, Sequence[torch.Tensor]] = WeakKeyDictionary()


def scale_stages(optimizers: Iterable[torch.optim.Optimizer], absent: Sequence[torch.Tensor]) -> None:
    """Let scalers step these optimizers of a stage. `absent`: the parameters of other stages."""
    _extend_scalers()
    _OF_OTHER_STAGES.update(dict.fromkeys(optimizers, absent))


def release(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Undo `scale_stages`."""
    for optimizer in optimizers:
        _OF_OTHER_STAGES.pop(optimizer, None)


@cache
def _extend_scalers() -> None:
    check, unscale = GradScaler._check_scale_growth_tracker, GradScaler._unscale_grads_

    def with_scale(scaler: GradScaler, caller: str) -> Any:
        if scaler._scale is None and _OF_OTHER_STAGES:
            scaler._lazy_init_scale_growth_tracker(torch.device(scaler._device))
        return check(scaler, caller)

    def of_all_stages(scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(optimizer, torch.optim.Optimizer) and (absent := _OF_OTHER_STAGES.get(optimizer)):
            optimizer = SimpleNamespace(param_groups=[{"params": absent}, *optimizer.param_groups])
        return unscale(scaler, optimizer, *args, **kwargs)

    GradScaler._check_scale_growth_tracker = with_scale  # type: ignore[method-assign,assignment]
    GradScaler._unscale_grads_ = of_all_stages  # type: ignore[method-assign,assignment]
