"""Tells the hooks of the user from those of this package and of torch."""

from __future__ import annotations

from functools import partial
from typing import Any

from hpctrain.torch_support import internals

_NOT_USERS = "hpctrain.", "torch.nn.utils."  # torch's compute weights, as for weight_norm


def is_users(hook: Any) -> bool:
    """Whether a hook may look at activations."""
    while isinstance(hook, partial | internals.WrappedHook):
        hook = hook.func if isinstance(hook, partial) else hook.hook
    return not (getattr(hook, "__module__", None) or "").startswith(_NOT_USERS)
