"""`ParameterSwitch`: turns a parameter into a `ShardedTensor` and back, while optimizers and modules refer to it."""

from __future__ import annotations

from functools import cache

import torch

from hpctrain.parallel.data.weight_sync.torch_sharded_tensor import (
    ShardedTensor,
    ShardedWeight,
    sharded_like,
    unmarked_class,
    unsharded_class,
)
from hpctrain.parallel.torch_part import TensorPart, plain


class ParameterSwitch:
    """Switches a parameter between a `ShardedTensor` and an ordinary tensor. It remains the same Python object."""

    def __init__(self, parameter: torch.Tensor, weight: ShardedWeight) -> None:
        """Makes it sharded; its memory is not used any more."""
        self._parameter = parameter
        self._aside: torch.Tensor | None = sharded_like(parameter, weight)  # set while the parameter is ordinary
        self.shape = self._aside.shape
        self._attributes = {**self._aside.__dict__}
        self.shard()

    def unshard(self, values: torch.Tensor) -> None:
        """Make it an ordinary parameter with this memory."""
        with torch.inference_mode(False):
            self._aside = values.new_empty(0).set_(
                values.untyped_storage(), values.storage_offset(), values.shape, values.stride()
            )
        self._swap(self._aside, unsharded_class(self._parameter))
        for name in self._attributes:
            del self._parameter.__dict__[name]

    def shard(self) -> None:
        """Undo `unshard`. Autograd has the same node for it as before, with its hooks."""
        assert self._aside is not None
        self._parameter.__dict__.update(self._attributes)
        self._swap(self._aside, _sharded_class(unmarked_class(self._parameter)))
        self._aside = None

    def _swap(self, other: torch.Tensor, own_class: type[torch.Tensor]) -> None:
        """Exchange the tensors behind two Python objects: only a new one can have `__torch_dispatch__`."""
        parameter = self._parameter
        with plain():
            gradient, requires_grad = parameter.grad, parameter.requires_grad
            parameter.grad = None
            torch._C._swap_tensor_impl(parameter, other)
            marks = parameter._marks if isinstance(parameter, TensorPart) else ()
            parameter.__class__ = own_class
            for mark in reversed(marks):
                mark.mark(parameter)
            parameter.requires_grad, parameter.grad = requires_grad, gradient
            for kind in ("_backward_hooks", "_post_accumulate_grad_hooks"):
                if (hooks := getattr(parameter, kind)) is not None:
                    setattr(parameter, kind, hooks)  # registers them with autograd


@cache
def _sharded_class(own: type[torch.Tensor]) -> type[torch.Tensor]:
    return type(f"Sharded{own.__name__}", (ShardedTensor, own), {})
