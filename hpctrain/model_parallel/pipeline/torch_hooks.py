"""The user's hooks on modules, in passes whose activations they must not see."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch


@contextmanager
def hooks_called_by(call: Callable[..., Any], modules: Iterable[torch.nn.Module]) -> Iterator[None]:
    """Context in which forward hooks and pre-hooks of these modules are `call(hook, is_pre_hook, module, *given)`."""
    replaced = [
        (hooks, key, hook, hooks is module._forward_pre_hooks)
        for module in modules
        for hooks in (module._forward_pre_hooks, module._forward_hooks)
        for key, hook in hooks.items()
    ]
    for hooks, key, hook, is_pre_hook in replaced:
        hooks[key] = partial(call, hook, is_pre_hook)
    try:
        yield
    finally:
        for hooks, key, hook, _ in replaced:
            if key in hooks:  # a hook may remove itself
                hooks[key] = hook
