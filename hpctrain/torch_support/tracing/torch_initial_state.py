"""Adagrad for weights that have no memory yet: unlike torch's other optimizers, it creates its state at once."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.torch_support.tracing.torch_deferred_init import device_of, is_deferred


class WithoutInitialState(TorchFunctionMode):
    """Context for creating an optimizer, whose state for stand-ins of weights gets no memory."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.full_like and is_deferred(args[0]):
            return args[0].new_full((), args[1]).expand(args[0].shape)
        return function(*args, **kwargs or {})


def repeat_initial_state(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Give state on the device "meta" its values, as views of one number, from which a rank can copy its shard."""
    for optimizer in optimizers:
        for weights, state in optimizer.state.items() if isinstance(optimizer, torch.optim.Adagrad) else ():
            for kind, number in {"step": 0.0, "sum": optimizer.defaults["initial_accumulator_value"]}.items():
                if kind in state and state[kind].is_meta:
                    value = torch.full((), number, dtype=state[kind].dtype, device=device_of(weights))
                    state[kind] = value.expand(state[kind].shape)


def allocate_initial_state(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Give such views their own memory, so that a step can change them."""
    for optimizer in optimizers:
        for state in optimizer.state.values() if isinstance(optimizer, torch.optim.Adagrad) else ():
            if "sum" in state and 0 in state["sum"].stride():
                state["sum"] = state["sum"].contiguous()
