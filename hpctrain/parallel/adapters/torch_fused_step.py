"""Fused updates on CPUs, one pass over memory, for optimizers whose user has left the implementation to torch.

The option is only set during a step: `param_groups` and `state_dict()` stay those of the user's optimizer. On a GPU
the fused kernels would move the step counts of the state to the device.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.autograd.graph import increment_version

_KINDS = torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad, torch.optim.SGD
_DTYPES = torch.float32, torch.float64
_PLAIN = torch.Tensor, torch.nn.Parameter


class FusedStep:
    """Surrounds each step of `optimizer`, while it has the tensors that this rank updates.

    Attributes:
        groups: the parameter groups that are fused until `end`.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.groups: list[dict[str, Any]] = []
        self._are_fusable: dict[int, bool] = {}  # by the number of a group

    def begin(self, *, is_repeated: bool = False) -> None:
        """Fuse the groups for which that changes only the rounding. `is_repeated`: see `OptimizerStep`."""
        if not is_repeated:
            self._are_fusable.clear()
        if type(self._optimizer) not in _KINDS or torch.get_default_dtype() != torch.float32:  # of fused step counts
            return
        for number, group in enumerate(self._optimizer.param_groups):
            if group.get("fused") is None and _is_left_to_torch(group):
                if number not in self._are_fusable:
                    self._are_fusable[number] = self._can_fuse(group)
                if self._are_fusable[number]:
                    self.groups.append(group)
        for group in self.groups:
            group["fused"] = True

    def end(self) -> None:
        """Also after a step that raised."""
        while self.groups:
            group = self.groups.pop()
            group["fused"] = None
            increment_version([weights for weights in group["params"] if weights.grad is not None])  # kernels do not

    def _can_fuse(self, group: dict[str, Any]) -> bool:
        have_momentum = set()
        for weights in group["params"]:
            if (gradient := weights.grad) is None:
                continue
            if type(weights) not in _PLAIN or not weights.is_cpu or weights.dtype not in _DTYPES:
                return False
            state, strides = self._optimizer.state.get(weights, {}), weights.stride()
            for kind, tensor in (("gradient", gradient), *state.items()):
                if kind != "step" and (type(tensor) not in _PLAIN or tensor.stride() != strides):
                    return False  # the kernels go through memory without looking at strides
            have_momentum.add("momentum_buffer" in state)
        return len(have_momentum) == 1  # that of SGD cannot begin some momenta while it continues others


def _is_left_to_torch(group: dict[str, Any]) -> bool:
    is_special = group.get("differentiable") or group.get("capturable")
    has_tensors = any(map(torch.is_tensor, (group["lr"], group["weight_decay"], *group.get("betas", ()))))
    return group.get("foreach") is None and not (is_special or has_tensors)
