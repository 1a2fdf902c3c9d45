"""Callbacks for the end of a backward pass, on a torch whose engine has no `queue_callback`."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from hpctrain.errors import EnvironmentProblem

# A list for each running pass, since reentrant checkpoints nest them. Not per thread: GPUs have threads of their own.
_queues: list[list[Callable[[], None]]] = []


def with_callbacks(backward: Callable[..., None]) -> Callable[..., None]:
    """Wrap `torch.autograd.backward`. Like the engine, it discards the callbacks of a pass that raises."""

    @wraps(backward)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        _queues.append([])
        try:
            backward(*args, **kwargs)
            for callback in _queues[-1]:
                callback()
        finally:
            _queues.pop()

    return wrapper


def queue_callback(callback: Callable[[], None]) -> None:
    """Call it at the end of the innermost pass, in the grad mode of that pass."""
    import torch

    if not _queues:
        raise EnvironmentProblem(
            f"with torch {torch.__version__}, hpctrain cannot see the end of this backward pass: call loss.backward()"
        )
    in_this_mode = torch.set_grad_enabled(torch.is_grad_enabled())
    _queues[-1].append(in_this_mode(callback))
