"""`RecomputedForward`: the `forward` of a block, which the backward pass repeats in the state of its first call.

torch's `checkpoint` restores autocast, and the generators of the CPU and of positional tensors. That is too little for
a model that was not written for it: its blocks may draw from other generators, update buffers, or append to a cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from typing import Any

import torch

from hpctrain.arrays.global_generators import Stateful, global_generators
from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_model_blocks import BlockUse
from hpctrain.torch_support.torch_part import plain

_LARGE_BYTES = 2**20  # of a buffer that may be a table or a mask
_MOST_LEVELS, _MOST_ITEMS = 8, 1000  # of arguments that are copied; the rest is taken for constant data


@dataclass(eq=False)
class RecomputedForward:
    """`layers`: all that the wrapped function calls. `checkpoint`: gets a function and its tensors."""

    __wrapped__: Callable[..., Any]
    layers: Sequence[torch.nn.Module]
    checkpoint: Callable[..., Any]
    use: BlockUse
    _is_constant: dict[tuple[torch.nn.Module, str], bool] = field(default_factory=dict)  # by large buffer

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """`checkpoint` gets nothing by name, because it would take an argument such as `debug` for its own."""
        if not torch.is_grad_enabled():
            return self.__wrapped__(*args, **kwargs)
        self.use.has_run = True
        names, num_args, values = [*kwargs], len(args), [*args, *kwargs.values()]
        others = [None if isinstance(value, torch.Tensor) else value for value in values]
        first_calls: list[_FirstCall] = []

        def call(tensors: Sequence[Any], others: Sequence[Any]) -> Any:
            given = [other if tensor is None else tensor for tensor, other in zip(tensors, others, strict=True)]
            return self.__wrapped__(*given[:num_args], **dict(zip(names, given[num_args:], strict=True)))

        def compute(*tensors: torch.Tensor | None) -> Any:
            if torch.compiler.is_compiling():  # a graph repeats no side effects
                return call(tensors, others)
            if first_calls:
                with first_calls[0].restored() as copies:
                    return call(tensors, copies)
            first_calls.append(_FirstCall(self.layers, others, self._is_constant))
            outputs = call(tensors, others)
            others.clear()  # outputs that are added to a cache would keep their own graph alive
            first_calls[0].drop_constants(self._is_constant)
            return outputs

        return self.checkpoint(compute, *[value if isinstance(value, torch.Tensor) else None for value in values])


class _FirstCall:
    """The state before a call: its arguments, the generators, and the modes, numbers and buffers of the layers."""

    def __init__(self, layers: Sequence[torch.nn.Module], arguments: list[Any], is_constant: dict[Any, bool]) -> None:
        self._versions: list[tuple[torch.Tensor, int]] = []
        self._numbers: list[tuple[dict[str, Any], str, float]] = []
        self._buffers: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}
        generators = [*global_generators().values()]
        with plain():
            self._arguments = _copied(arguments, self._versions)
            for layer in layers:
                for name, value in vars(layer).items():
                    if type(value) in (bool, int, float):
                        self._numbers.append((vars(layer), name, value))
                    elif type(value) is torch.Generator:
                        generators.append(Stateful(value.get_state, value.set_state))
                for name, buffer in layer._buffers.items():
                    is_dense = type(buffer) is torch.Tensor and buffer.layout == torch.strided and not buffer.is_meta
                    if buffer is not None and is_dense and not is_constant.get((layer, name)):
                        self._buffers[layer, name] = buffer.clone()
        self._generators = [(generator, generator.get()) for generator in generators]

    def drop_constants(self, is_constant: dict[Any, bool]) -> None:
        """Keep no copies of a large buffer that its first call in training has left alone."""
        with plain():
            for (layer, name), before in [*self._buffers.items()]:
                if before.nbytes > _LARGE_BYTES and (layer, name) not in is_constant:
                    if not torch.equal(before, layer.get_buffer(name)):
                        is_constant[layer, name] = False
                    elif layer.training:
                        is_constant[layer, name] = True
                        del self._buffers[layer, name]

    @contextmanager
    def restored(self) -> Iterator[list[Any]]:
        """Context with that state, which gives the arguments. Afterwards the present state is back."""
        with ExitStack() as undo:
            with plain():
                if any(tensor._version != version for tensor, version in self._versions):
                    raise ModelError(
                        "training.checkpoint_activations=true: an input of a block was changed in place, so the block "
                        "cannot be computed again: write x = x + y instead of x += y, and omit inplace=True"
                    )
                buffers = [(layer._buffers, name, values.clone()) for (layer, name), values in self._buffers.items()]
                arguments = _copied(self._arguments, [])
            for holder, name, value in (*self._numbers, *buffers):
                undo.callback(holder.update, {name: holder.get(name)})
                holder[name] = value
            for generator, state in self._generators:
                undo.callback(generator.set, generator.get())
                generator.set(state)
            yield arguments


def _copied(value: Any, versions: list[tuple[torch.Tensor, int]], levels: int = _MOST_LEVELS) -> Any:
    """Return new containers and objects around the same tensors and modules. Adds the tensors to `versions`."""
    if type(value) is torch.Tensor and not value.is_inference():
        versions.append((value, value._version))
    if not levels or isinstance(value, torch.Tensor | torch.nn.Module):
        return value
    if isinstance(value, list | tuple | dict) and len(value) > _MOST_ITEMS:
        return value
    if type(value) in (list, tuple):
        return type(value)([_copied(item, versions, levels - 1) for item in value])
    if type(value) is dict:
        return {key: _copied(item, versions, levels - 1) for key, item in value.items()}

    has_state = isinstance(value, list | dict | set) or getattr(value, "__dict__", None)
    if has_state and not hasattr(type(value), "__del__") and not type(value).__module__.startswith("hpctrain."):
        with suppress(Exception):  # an object may refuse to be copied in any way
            other = copy(value)
            if other is not value and hasattr(value, "__dict__") and not hasattr(type(value), "__copy__"):
                vars(other).update(_copied(vars(value), versions, levels - 1))
            return other
    return value
