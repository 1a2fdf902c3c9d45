"""`ModelInputs`: a checksum of what the models get in one step, which dropout does not change."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any

import torch

from hpctrain.arrays.nest import arrays_in
from hpctrain.torch_support import internals, patches

_MOST_PASSES = 4  # their inputs stay in memory until the step ends
_MOST_SAMPLED = 2**14  # elements of a tensor


class ModelInputs:
    """Watches outermost modules. One has a hook only while it computes, so that no copy or compiled graph gets it."""

    def __init__(self) -> None:
        self._passes: list[list[torch.Tensor]] = []
        self.batch: Any = None  # of a loader: its samples may enter only the loss
        self.hook = patches.hook_modules(self._before_pass)

    def _before_pass(self, module: torch.nn.Module, _: Any) -> None:
        if torch.compiler.is_compiling() or internals.frame_compiler() or internals.graph_task_id() != -1:
            return
        may_learn = torch.is_grad_enabled() and threading.current_thread() is threading.main_thread()
        takes_hooks = not isinstance(module, torch.jit.ScriptModule)
        if may_learn and takes_hooks and any(weights.requires_grad for weights in module.parameters()):
            self.hook.remove()
            self.hook = module.register_forward_hook(self._after_pass, with_kwargs=True)

    def _after_pass(self, module: torch.nn.Module, arguments: Any, options: Any, _: Any) -> None:
        self.hook.remove()
        inputs = [*arrays_in((arguments, options), _may_hold_samples)]
        if internals.are_transforms_active() or not all(map(_is_data, inputs)):
            self._passes.clear()
            return
        self._passes.append(inputs)
        if len(self._passes) < _MOST_PASSES:
            self.hook = patches.hook_modules(self._before_pass)

    def checksum(self) -> torch.Tensor:
        """It is on their device, and 0 if they are unknown. Places count, since one-hot rows all have one sum."""
        total = torch.zeros((), dtype=torch.int64, device="cpu")
        if not self._passes:
            return total
        for tensor in arrays_in((self._passes, self.batch), _is_data):
            sampled = tensor.detach().flatten()[:: tensor.numel() // _MOST_SAMPLED + 1]
            places = torch.arange(1, len(sampled) + 1, device=sampled.device)
            term = (sampled.real.float().view(torch.int32) * places**3).sum()
            total = total + (term if total.is_cpu or term.is_cpu else term.to(total.device))
        return total


def _may_hold_samples(value: Any) -> bool:
    """Any object may, as a batch of graphs does."""
    return not isinstance(value, tuple | list | Mapping | int | float | None)


def _is_data(tensor: Any) -> bool:
    """What is learned is equal on all ranks of a right program too."""
    is_dense = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return is_dense and tensor.is_leaf and not (tensor.is_nested or tensor.is_meta or tensor.is_quantized)
