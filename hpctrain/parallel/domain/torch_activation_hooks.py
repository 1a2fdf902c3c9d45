"""Gives a hook from `register_hook` the gradient that its activation has in one process.

The loss of a rank is scaled by the number of ranks. So rows have that multiple of their gradient, and a whole tensor
has a term, whose mean over the ranks is its gradient. A hook may log, clip or change in place what it gets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.parallel.domain.torch_rows import Rows

if TYPE_CHECKING:
    from hpctrain.parallel.domain.torch_slabs import RowsMode

Hook = Callable[[Any], Any]


def call_hook(mode: RowsMode, rows: Rows | None, hook: Hook, own: torch.Tensor | None) -> Any:
    """Call the hook of an activation with these `rows`, by the rules of the forward pass. All ranks."""
    if own is None:
        return hook(None)
    gradient = mode.mark(own / mode.axis.size, rows) if rows else mode.add_up(own) / mode.axis.size
    with mode:
        result = hook(gradient)
    result = mode.aligned(rows, gradient if result is None else result)
    return result * mode.axis.size if rows else result


def call_hook_of_shown(mode: RowsMode, hook: Hook, own: torch.Tensor | None) -> Any:
    """The same for what a module's hook has got. If `hook` only looks, it may be on one rank, like a logger.

    Such an activation has its whole gradient, unless the model has kept it and uses it later.
    """
    if own is None:
        return hook(None)
    gradient = own.clone()
    if hook(gradient) is None and not gradient._version:
        return gradient  # it may have been changed through `.data`
    return call_hook(mode, None, hook, own)


def require_same_hooks(group: Group, number: int) -> None:
    """Raise ModelError unless all ranks have this `number` of hooks on whole tensors: each sums over the ranks."""
    most, negated_fewest = group.all_reduce(np.array([number, -number], np.int32), Op.MAX).tolist()
    if most != -negated_fewest:
        raise ModelError(
            f"with domain=..., one rank calls register_hook or retain_grad on {most} activations such as means, and "
            f"another on {-negated_fewest}, but each has a part of their gradients: call it on all ranks, and print "
            "on one"
        )
