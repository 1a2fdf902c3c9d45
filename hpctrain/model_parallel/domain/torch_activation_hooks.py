"""Gives a hook from `register_hook` the gradient that its activation has in one process.

A hook may log, clip or change in place what it gets. `torch_slabs` explains the scale of gradients on a rank.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.model_parallel.domain.torch_hooked_rows import HookedActivation
from hpctrain.model_parallel.domain.torch_rows import Rows
from hpctrain.model_parallel.domain.torch_slabs import Handler, RowsMode

Hook = Callable[[Any], Any]


def register_hook(mode: RowsMode, func: Any, rows: Rows | None, input: torch.Tensor, hook: Hook) -> Any:
    """For activations with rows and without."""
    if not rows and isinstance(input, HookedActivation):
        return func(input, partial(_call_hook_of_shown, mode, hook))
    mode.num_hooks += 1
    return func(input, partial(_call_hook, mode, rows, hook))


def retain_grad(mode: RowsMode, func: Any, rows: Rows | None, input: torch.Tensor) -> None:
    """torch keeps what the hooks return. The `grad` of rows cannot be whole, because it has their shape."""
    if not rows:
        register_hook(mode, torch.Tensor.register_hook, None, input, lambda _: None)
    func(input)


OF_GRADIENTS: Mapping[Any, Handler] = {torch.Tensor.register_hook: register_hook, torch.Tensor.retain_grad: retain_grad}


def _call_hook(mode: RowsMode, rows: Rows | None, hook: Hook, own: torch.Tensor | None) -> Any:
    """Call the hook of an activation with these `rows`. It gets all rows, because it may keep them. All ranks."""
    if not mode.calls_hooks:
        return None
    if own is None:
        return hook(None)
    # Second derivatives pass through this gradient, and autograd cannot follow the sum in `mean_of`.
    gradient = mode.unscaled(mode.whole(own, rows) if rows else mode.add_up(own))
    with mode:
        result = hook(gradient)
    result = mode.aligned(rows, gradient if result is None else result)
    return mode.scaled(result) if rows else result


def _call_hook_of_shown(mode: RowsMode, hook: Hook, own: torch.Tensor | None) -> Any:
    """The same for what a module's hook has got. If `hook` only looks, it may be on one rank, like a logger.

    Such an activation has its whole gradient, unless the model has kept it and uses it later.
    """
    if own is None:
        return hook(None)
    gradient = own.clone()
    if hook(gradient) is None and not gradient._version:
        return gradient  # it may have been changed through `.data`
    return _call_hook(mode, None, hook, own)


def require_same_hooks(group: Group, number: int) -> None:
    """Raise ModelError unless all ranks have this `number` of hooks, each of which communicates."""
    most, negated_fewest = group.all_reduce(np.array([number, -number], np.int32), Op.MAX).tolist()
    if most != -negated_fewest:
        raise ModelError(
            f"with domain=..., one rank calls register_hook or retain_grad on {most} activations, and another on "
            f"{-negated_fewest}, but each has a part of their gradients: call it on all ranks, and print on one"
        )
