"""Works around a fault of torch 2.8 and 2.9, which deletes the hooks of weights.

Inside `checkpoint(use_reentrant=False)` or other hooks for saved tensors, `ctx.saved_tensors` of an `autograd.Function`
returns a stand-in for each saved leaf. When the stand-in is freed, torch deletes the hooks that run before the gradient
of the real leaf is accumulated. Hooks that run afterwards survive, and plain replicas need no others.

Our functions avoid the fault with `safe_to_save`. Where a user's function causes it, `guard_prehooks` raises an error.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_part import plain

MAY_LOSE_HOOKS = torch.__version__ < "2.10"  # also a vendor's 2.10.0a0, which may precede the correction


def safe_to_save(weight: torch.Tensor) -> torch.Tensor:
    """The argument of `save_for_backward` for a weight: a view of it, if saving a leaf could delete its hooks."""
    if not MAY_LOSE_HOOKS or torch.compiler.is_compiling():
        return weight
    with plain(), torch.enable_grad():  # second derivatives reach the weight through the view
        return weight.view_as(weight)


def guard_prehooks(nodes: Iterable[Any], feature: str) -> list[Any]:
    """Make a backward pass raise ModelError if one of these nodes has lost its pre-hooks. Returns handles of hooks."""
    if not MAY_LOSE_HOOKS:
        return []
    handles = []
    for node in nodes:

        def sentinel(_: object) -> None:
            """Only the node refers to this function, so it is freed when the node loses its pre-hooks."""

        handles.append(node.register_prehook(sentinel))
        handles.append(node.register_hook(partial(_refuse_if_lost, weakref.ref(sentinel), feature)))
    return handles


def _refuse_if_lost(sentinel: weakref.ref[Any], feature: str, *_: object) -> None:
    if sentinel() is None:
        raise ModelError(
            f"torch {torch.__version__} has deleted the hooks of a weight that an autograd.Function saved inside "
            f"torch.utils.checkpoint or saved_tensors_hooks, but {feature} needs them: pass weight.view_as(weight) to "
            "that function, call it outside the checkpoint, or use torch 2.10.0 or newer"
        )
