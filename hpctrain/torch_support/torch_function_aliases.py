"""Sends the call of an alias such as `roll = Roll.apply` to the class's present `apply`.

From torch 2.14 on, such an alias is a function of C++, which no patch of `apply` reaches. But it creates a context in
Python, and then looks up `forward`. The `forward` that it finds makes the call again, and returns the results as views
that are marked as not differentiable: torch leaves their history as it is, so the first call adds nothing to the graph.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_autograd import eager_frame
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in


def redirect(kind: Any, context: Any, view: Callable[[Any], Any]) -> None:
    """Call it when the context of a Function has been created by a call that has bypassed `kind.apply`.

    Args:
        kind: the class of the Function.
        context: its new `ctx`.
        view: returns a view of a whole result.
    """
    is_grad_enabled = torch.is_grad_enabled()

    @eager_frame
    def call_again(*args: Any, **kwargs: Any) -> Any:
        takes_context = bool(args) and args[0] is context
        with torch.set_grad_enabled(is_grad_enabled):
            results = each_tensor(kind.apply(*(args[1:] if takes_context else args), **kwargs), view)
        views = [*tensors_in(results)]
        context.mark_non_differentiable(*views)
        weakref.finalize(context, _allow_changes, views)  # no graph keeps the context, so it ends with the call
        if not takes_context:
            _intercept_once(kind, "setup_context", lambda *_: None)
        return results

    _intercept_once(kind, "forward", call_again)


def _intercept_once(kind: type, name: str, replacement: Callable[..., Any]) -> None:
    """The next call of this static method goes to `replacement`."""
    undoing = ExitStack()

    @eager_frame
    def call(*args: Any, **kwargs: Any) -> Any:
        undoing.close()
        return replacement(*args, **kwargs)

    undoing.enter_context(patches.replacing(kind, name, staticmethod(call)))


def _allow_changes(views: list[torch.Tensor]) -> None:
    """torch forbids changes in place of a view that a Function has returned."""
    for view in views:
        internals.set_creation_meta(view, internals.CreationMeta.DEFAULT)
