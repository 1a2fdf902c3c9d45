"""Which tensors of a torch module use 16 bits in mixed precision."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from hpctrain.arrays.nest import arrays_in, map_arrays
from hpctrain.collectives.group import Group
from hpctrain.parallel.adapters.torch_parameters import take_over_changes
from hpctrain.parallel.precision import Precision
from hpctrain.torch_support.torch_layer_kinds import NormBase
from hpctrain.torch_support.tracing.torch_deferred_init import in_dtypes, is_deferred, standing_in
from hpctrain.torch_support.tracing.torch_pytree import each_tensor

_SIXTEEN_BITS = torch.bfloat16, torch.float16
_HAS_FLOAT32_INPUTS = "_hpctrain_has_float32_inputs"  # by the prefix, a resume knows that it is not the script's state


def kept_dtypes(model: torch.nn.Module, precision: Precision) -> dict[torch.Tensor, torch.dtype]:
    """The dtype in which the model uses each parameter.

    float32 becomes 16 bits, except in layers with running statistics (batch and instance normalisation): torch computes
    these from 16-bit inputs with 32-bit weights and statistics, and a 16-bit mean would stop changing.
    """
    kept: dict[torch.Tensor, torch.dtype] = {parameter: parameter.dtype for parameter in model.parameters()}
    if precision.sixteen_bits:
        narrow = getattr(torch, precision.sixteen_bits)
        for module in _computing_in_sixteen_bits(model):
            kept |= {p: narrow for p in module.parameters(recurse=False) if p.dtype == torch.float32}
    return kept


def convert_inputs(model: torch.nn.Module) -> list[Any]:
    """Let a loop pass float32 inputs to a model in 16 bits, and get float32 outputs for them. Returns the hooks.

    Inputs are converted where they reach 16-bit weights: so layers may be called on their own, and the model may
    compute with float32 before them.
    """
    return [
        *_convert_at_weights(model),
        model.register_forward_pre_hook(_note_inputs, with_kwargs=True, prepend=True),
        model.register_forward_hook(_like_inputs, prepend=True),
    ]


def is_conversion(hook: object) -> bool:
    """Whether it is one of the hooks that change dtypes for mixed precision."""
    return getattr(hook, "__module__", "") == __name__


def _convert_at_weights(model: torch.nn.Module) -> list[Any]:
    layers = (module for module in _computing_in_sixteen_bits(model) if _own_weights(module))
    return [layer.register_forward_pre_hook(_to_weights, with_kwargs=True) for layer in layers]


def _is_float32(value: Any) -> bool:
    """Unlike `is_tensor`, it can be traced by `torch.compile`."""
    return isinstance(value, torch.Tensor) and value.dtype == torch.float32


def _has_sixteen_bits(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype in _SIXTEEN_BITS


def _has_float32(inputs: Any) -> bool:
    return bool([*arrays_in(inputs, _is_float32)])


def _note_inputs(model: torch.nn.Module, *given: Any) -> None:
    """Before `_to_weights`, if the model has weights of its own."""
    model.__dict__[_HAS_FLOAT32_INPUTS] = _has_float32(given)


def _like_inputs(model: torch.nn.Module, _: Any, outputs: Any) -> Any:
    is_wanted = model.__dict__[_HAS_FLOAT32_INPUTS]
    return map_arrays(outputs, lambda x: x.float(), _has_sixteen_bits) if is_wanted else None


def _own_weights(layer: torch.nn.Module) -> list[torch.Tensor]:
    parametrizations = layer._modules.get("parametrizations")
    own: list[torch.Tensor] = [weight for weight in layer._parameters.values() if weight is not None]
    return [*own, *parametrizations.parameters()] if parametrizations else own


def _to_weights(layer: torch.nn.Module, *given: Any) -> Any:
    args, kwargs = given
    if (len(args) == 1 and not kwargs and _has_sixteen_bits(args[0])) or not _has_float32(given):
        return None
    # Read in each call, because a copy of the model may have got another dtype.
    narrow = [weight.dtype for weight in _own_weights(layer) if weight.dtype in _SIXTEEN_BITS]
    return _converted(given, narrow[0]) if narrow else None


def _converted(inputs: Any, dtype: torch.dtype) -> Any:
    """A tensor that is passed several times stays one tensor: `MultiheadAttention` tells self-attention by that."""
    done: list[tuple[torch.Tensor, torch.Tensor]] = []  # `torch.compile` would recompile for each `id`

    def convert(tensor: torch.Tensor) -> torch.Tensor:
        for before, after in done:
            if before is tensor:
                return after
        done.append((tensor, tensor.to(dtype)))
        return done[-1][1]

    return map_arrays(inputs, convert, _is_float32)


class Untrained:
    """Buffers and frozen parameters, which also use 16 bits, and their original float32 values.

    Modules with buffers but without parameters, such as the frequencies of rotary positions, compute in float32 and
    return 16 bits: rounded frequencies would be off by full turns at the end of a long text.
    """

    def __init__(self, model: torch.nn.Module, precision: Precision, group: Group) -> None:
        """Values are those of rank 0 of the group, including the 32-bit ones. All ranks."""
        self._own: dict[torch.Tensor, torch.Tensor] = {}
        self._hooks: list[Any] = []
        if not precision.sixteen_bits:
            return
        narrow = getattr(torch, precision.sixteen_bits)
        tensors, self._hooks = _narrowed_tensors(model, narrow)
        for tensor in tensors:
            if not tensor.requires_grad:
                self._own[tensor] = group.broadcast(tensor.data)
                tensor.data = tensor.data.to(narrow)

    def own(self, tensor: torch.Tensor) -> torch.Tensor:
        """The stored 32-bit values, with changes made to the 16-bit values since."""
        if tensor not in self._own:
            return tensor
        own = self._own[tensor]
        take_over_changes(own, tensor.data)
        return own

    def restore(self) -> None:
        """Convert all of them back to 32 bits."""
        for hook in self._hooks:
            hook.remove()
        for tensor in self._own:
            tensor.data = self.own(tensor)
        self._own.clear()


@contextmanager
def in_precision(model: torch.nn.Module, precision: str) -> Iterator[None]:
    """Context in which an undistributed model computes as it will in training: some kernels take only 16 bits.

    `precision` is the setting. Afterwards the model has its former values, whatever the passes have done to them.
    """
    sixteen_bits = Precision(precision).sixteen_bits
    if not sixteen_bits:
        yield
        return
    narrow = getattr(torch, sixteen_bits)
    with standing_in(model), ExitStack() as undo:
        tensors, hooks = _narrowed_tensors(model, narrow)
        for hook in (*hooks, *_convert_at_weights(model)):
            undo.enter_context(hook)
        undo.enter_context(in_dtypes(dict.fromkeys(tensors, narrow), is_deferred))
        yield


def _narrowed_tensors(model: torch.nn.Module, narrow: torch.dtype) -> tuple[list[torch.Tensor], list[Any]]:
    """Return the parameters and buffers that get 16 bits, and new hooks around the modules that keep float32."""
    tensors: list[torch.Tensor] = []
    hooks = []

    def to(dtype: torch.dtype, value: Any) -> Any:
        return each_tensor(value, lambda x: x.to(dtype) if x.dtype in (narrow, torch.float32) else x)

    kept: set[torch.nn.Module] = set()
    for module in _computing_in_sixteen_bits(model):
        if module in kept:
            continue
        # and is not only a container, such as a list
        is_called = type(module).forward is not torch.nn.Module.forward
        has_buffers = any(buffer.dtype == torch.float32 for buffer in module.buffers())
        if is_called and has_buffers and not any(True for _ in module.parameters()):
            kept.update(module.modules())
            hooks += [
                module.register_forward_pre_hook(lambda _, *given: to(torch.float32, given), with_kwargs=True),
                module.register_forward_hook(lambda _, __, outputs: to(narrow, outputs)),
            ]
        else:
            tensors += [*module.buffers(recurse=False), *module.parameters(recurse=False)]
    return [tensor for tensor in dict.fromkeys(tensors) if tensor.dtype == torch.float32], hooks


def _computing_in_sixteen_bits(model: torch.nn.Module) -> Iterator[torch.nn.Module]:
    return (module for module in model.modules() if not isinstance(module, NormBase))
