"""`SampleCount`: guesses this rank's samples in a step of a plain script, from the inputs of its model."""

from __future__ import annotations

import threading
from typing import Any

import torch

from hpctrain.arrays.nest import arrays_in
from hpctrain.torch_support import patches


class SampleCount:
    """Watches the training passes of outermost modules, from its creation until `close`.

    The hook for all modules is taken off during such a pass, so inner modules and their compiled code never meet it.
    """

    def __init__(self) -> None:
        self._sizes: dict[int, list[int]] = {}  # of the passes, by the id of their module
        self._hook = patches.hook_modules(self._before_pass)

    def close(self) -> list[int]:
        """Returns the samples of each pass of the module with the fewest: a discriminator sees a batch repeatedly."""
        self._hook.remove()
        return min(self._sizes.values(), key=len, default=[])

    def _before_pass(self, module: torch.nn.Module, _: Any) -> None:
        if torch.compiler.is_compiling() or threading.current_thread() is not threading.main_thread():
            return
        if module.training and torch.is_grad_enabled() and any(array.requires_grad for array in module.parameters()):
            self._hook.remove()
            # A scripted module hides this method.
            register = torch.nn.Module.register_forward_hook
            self._hook = register(module, self._after_pass, with_kwargs=True)

    def _after_pass(self, module: torch.nn.Module, arguments: Any, options: Any, _: Any) -> None:
        self._hook.remove()
        self._hook = patches.hook_modules(self._before_pass)
        tensors = (tensor for tensor in arrays_in((arguments, options), torch.is_tensor) if tensor.dim())
        first = next(tensors, None)
        if first is not None:
            self._sizes.setdefault(id(module), []).append(first.size(0))
