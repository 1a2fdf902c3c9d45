"""Lets `model.state_dict()` and `model.load_state_dict()` use the float32 master weights in mixed precision.

Otherwise a loop that saves and loads would lose all updates that are smaller than the rounding to 16 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.arrays.parts import take_part
from hpctrain.base.notes import warn_caller, warning
from hpctrain.layout.parts import held_shape, whole_shape
from hpctrain.parallel.adapters.torch_parameters import take_over_changes
from hpctrain.parallel.loop_state.torch_local_hook import LocalHook
from hpctrain.parallel.loop_state.torch_whole_model import WholeModel
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain, unmarked
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

if TYPE_CHECKING:
    from hpctrain.parallel.adapters.torch_state import TorchState

_ROUNDED = (
    "model.state_dict() has weights that are rounded to 16 bits, because ranks divide those in float32. To continue "
    "training from it, call it inside `with hpctrain.consensus(model):`, or save hpctrain.state_dict(model, optimizer)"
)


class MasterWeights:
    """Until `close`."""

    def __init__(self, model: torch.nn.Module, whole: WholeModel, state: TorchState) -> None:
        self._whole, self._state = whole, state
        self._rounded = {tensor for tensor, like in whole.likes.items() if like.dtype == torch.float32}
        self._gathered: dict[torch.Tensor, torch.Tensor] | None = None
        layers: list[Any] = [
            layer for layer in model.modules() if not self._rounded.isdisjoint(_tensors_of(layer).values())
        ]
        self._hooks = [layer.register_state_dict_post_hook(LocalHook(self._after_state_dict)) for layer in layers]
        self._hooks += [layer.register_load_state_dict_pre_hook(LocalHook(self._before_load)) for layer in layers]

    @contextmanager
    def gathered(self, *, rank0_only: bool) -> Iterator[None]:
        """Context in which this rank has all master weights, in host memory. All ranks."""
        before, self._gathered = self._gathered, self._whole.weights(self._rounded, rank0_only=rank0_only)
        try:
            yield
        finally:
            self._gathered = before

    @torch.no_grad()
    def _after_state_dict(self, layer: torch.nn.Module, state: dict[str, Any], prefix: str, _: Any) -> None:
        for name, tensor in _tensors_of(layer).items():
            shown = state.get(prefix + name, tensor)
            if tensor not in self._rounded or shown is tensor or shown.dtype == torch.float32:  # also: keep_vars
                continue
            if (master := self._master_of(tensor)) is not None:
                state[prefix + name] = Master.of(master, partial(_round, master, tensor))
            elif not isinstance(shown, TensorPart) or shown.is_split:
                warn_caller(warning("weights-rounded", _ROUNDED), stacklevel=1)

    def _master_of(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """With the changes of the loop; None unless this rank has it."""
        if self._gathered and not isinstance(tensor, TensorPart):
            take_over_changes(self._gathered[tensor], tensor.detach().cpu())
            return self._gathered[tensor]
        with plain():
            master = self._state.master(tensor)
        if master is not None and isinstance(tensor, TensorPart):
            return tensor.same_part(master)
        return master

    @torch.no_grad()
    def _before_load(self, layer: torch.nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        """torch then rounds the same values for the model."""
        for name, tensor in _tensors_of(layer).items():
            value = state.get(prefix + name)
            if tensor not in self._rounded or not torch.is_tensor(value) or value.itemsize < 4:
                continue
            value = value._master if isinstance(value, Master) else value
            if isinstance(value, TensorPart) and not value.is_split:
                continue
            value = unmarked(value)
            if self._gathered and value.shape == self._gathered[tensor].shape:
                self._gathered[tensor].copy_(value)
            parts = self._whole.parts_of(tensor)
            if parts and value.shape == whole_shape(parts):
                value = take_part(value, parts)
            if value.shape == (held_shape(parts) if parts else self._whole.likes[tensor].shape):
                with plain():
                    self._state.set_master(tensor, value)

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()


class Master(TensorPart):
    """Master weights in a state dict, or a view of them. As in one process, a change of it changes the model."""

    precedence = 50
    _master: torch.Tensor
    _changed: Callable[[], None]

    @classmethod
    def of(cls, values: torch.Tensor, changed: Callable[[], None]) -> torch.Tensor:
        """A new object for these `values`, which calls `changed` after each change."""
        made = values.detach()
        cls.mark(made, _master=values, _changed=changed)
        return made

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Any function."""
        if name_of(func) == "__deepcopy__":
            return deepcopy(self._master, args[1])
        if name_of(func) == "__reduce_ex__":
            return self._master.__reduce_ex__(args[1])  # type: ignore[no-untyped-call]
        masters = [(x, x._master._version) for x in tensors_in((args, kwargs)) if isinstance(x, Master)]
        args, kwargs = each_tensor((args, kwargs), lambda x: x._master if isinstance(x, Master) else x)
        result = func(*args, **kwargs)
        for master, version in masters:
            if master._master._version != version:
                master._changed()
        with plain():
            is_view = torch.is_tensor(result) and internals.is_alias_of(result, self._master)
        return self.of(result, self._changed) if is_view and not result.requires_grad else result

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """That of its values."""
        return repr(self._master)


@torch.no_grad()
def _round(master: torch.Tensor, tensor: torch.Tensor) -> None:
    tensor.copy_(master)


def _tensors_of(layer: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: x for name, x in (*layer._parameters.items(), *layer._buffers.items()) if x is not None}
