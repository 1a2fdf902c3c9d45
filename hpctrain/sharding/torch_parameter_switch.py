"""`ParameterSwitch`: turns a parameter into a `ShardedTensor` and back, while optimizers and modules refer to it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, cast
from weakref import ref

import torch

from hpctrain.sharding.torch_sharded_tensor import (
    ShardedTensor,
    ShardedWeight,
    WeightSource,
    WholeWeight,
    bind,
    sharded_like,
    unmarked_class,
    unsharded_class,
)
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import TensorPart, plain


class ParameterSwitch:
    """Switches a parameter between a `ShardedTensor` and an ordinary tensor. It remains the same Python object."""

    def __init__(self, parameter: torch.Tensor, source: WeightSource, index: int, name: str) -> None:
        """Makes it sharded, with the values that `source` has for `index`; its memory is not used any more."""
        self._reference = ref(parameter)
        sharded = sharded_like(parameter, ShardedWeight(source, index, name))
        self._attributes = [*vars(sharded)]
        self._shard(sharded)

    @property
    def parameter(self) -> torch.Tensor:
        """Held weakly: it refers to its source, and the garbage collector misses cycles that autograd also holds."""
        return cast(torch.Tensor, self._reference())

    @contextmanager
    def ordinary(self, values: torch.Tensor) -> Iterator[None]:
        """Context in which it is an ordinary parameter with this memory, which earlier views show too.

        Afterwards autograd has the same node for it as before, with its hooks.
        """
        sharded = self.unshard(values)
        weight = sharded._sharded_weight
        assert weight is not None
        source, weight.source = weight.source, WholeWeight(values)
        try:
            yield
        finally:
            with plain():
                is_replaced = not self.parameter.is_set_to(values)
            if is_replaced:  # by `p.data = ...`: earlier views keep the old values
                bind(sharded, ShardedWeight(source, weight.index, weight.name))
            else:
                weight.source = source
            self._shard(sharded)

    def unshard(self, values: torch.Tensor) -> ShardedTensor:
        """Make it an ordinary parameter with this memory. Returns an object for what it was."""
        with torch.inference_mode(False):
            other: Any = values.new_empty(0).set_(
                values.untyped_storage(), values.storage_offset(), values.shape, values.stride()
            )
        self._swap(other, unsharded_class(self.parameter))
        other.__class__ = ShardedTensor
        vars(other).update({name: vars(self.parameter).pop(name) for name in self._attributes})
        return cast(ShardedTensor, other)

    def _shard(self, sharded: ShardedTensor) -> None:
        vars(self.parameter).update(vars(sharded))
        self._swap(sharded, _sharded_class(unmarked_class(self.parameter)))

    def _swap(self, other: torch.Tensor, own_class: type[torch.Tensor]) -> None:
        """Exchange the tensors behind two Python objects: only a new one can have `__torch_dispatch__`."""
        parameter = self.parameter
        with plain():
            gradient, requires_grad = parameter.grad, parameter.requires_grad
            parameter.grad = None
            internals.swap_tensor_impl(parameter, other)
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
