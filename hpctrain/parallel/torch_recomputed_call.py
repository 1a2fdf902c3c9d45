"""`RecomputedForward`: the `forward` of a block, which the backward pass repeats in the state of its first call.

torch's `checkpoint` restores autocast, and the generators of the CPU and of positional tensors. That is too little for
a model that was not written for it: its blocks may draw from other generators, update buffers, or append to a cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from hpctrain.arrays.global_generators import generator_state, global_generators
from hpctrain.base.user_objects import is_generator
from hpctrain.errors import ModelError
from hpctrain.parallel.torch_block_arguments import BlockArguments
from hpctrain.torch_support.torch_model_blocks import BlockUse
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_snapshot import Stamp

_LARGE_BYTES = 2**20  # of a buffer that may be a table or a mask


@dataclass(eq=False)
class RecomputedForward:
    """`layers`: all that the wrapped function calls. `checkpoint`: gets a function and its tensors."""

    __wrapped__: Callable[..., Any]
    layers: Sequence[torch.nn.Module]
    checkpoint: Callable[..., Any]
    use: BlockUse
    _is_constant: dict[tuple[torch.nn.Module, str], bool] = field(default_factory=dict)  # by large buffer
    _has_trained: bool = False
    _has_changed_numbers: bool = False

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
            may_set_up = self._has_changed_numbers or not self._has_trained
            first = _FirstCall(self.layers, others, self._is_constant, may_set_up=may_set_up)
            first_calls.append(first)
            outputs = call(tensors, others)
            others.clear()
            self._end(first)
            return outputs

        return self.checkpoint(compute, *[value if isinstance(value, torch.Tensor) else None for value in values])

    def _end(self, first: _FirstCall) -> None:
        first.arguments.release_changed()
        first.drop_constants(self._is_constant)
        has_changed_numbers = first.has_changed_numbers()
        if has_changed_numbers or not self._has_trained:  # on a GPU the host waits
            first.keep_set_up()
        self._has_changed_numbers |= has_changed_numbers
        self._has_trained = self._has_trained or any(layer.training for layer in self.layers)


class _FirstCall:
    """The state before a call: its arguments, the generators, and the modes, numbers and buffers of the layers."""

    def __init__(
        self, layers: Sequence[torch.nn.Module], arguments: list[Any], is_constant: dict[Any, bool], *, may_set_up: bool
    ) -> None:
        self._layers = layers
        self._numbers: list[tuple[dict[str, Any], str, Any]] = []
        self._scalars: list[tuple[dict[str, Any], str, torch.Tensor]] = []  # tensors that are no buffers
        self._buffers: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}
        generators = [*global_generators().values()]
        with plain():
            self.arguments = BlockArguments(arguments)
            generators += map(generator_state, self.arguments.generators)
            self._before = ([*map(Stamp.of, self._weights())], self._num_hooks()) if may_set_up else None
            for layer in layers:
                for name, value in vars(layer).items():
                    if type(value) in (bool, int, float):
                        self._numbers.append((vars(layer), name, value))
                    elif type(value) is torch.Tensor and value.numel() == 1 and not value.requires_grad:
                        self._scalars.append((vars(layer), name, value.clone()))
                    elif not isinstance(value, dict) and is_generator(value):  # most are torch's tables of hooks
                        generators.append(generator_state(value))
                for name, buffer in layer._buffers.items():
                    is_dense = type(buffer) is torch.Tensor and buffer.layout == torch.strided and not buffer.is_meta
                    if buffer is not None and is_dense and not is_constant.get((layer, name)):
                        self._buffers[layer, name] = buffer.clone()
        self._generators = [(generator, generator.get()) for generator in generators]

    def has_changed_numbers(self) -> bool:
        """Whether the call has changed a counter or a flag."""
        return any(holder.get(name) is not value for holder, name, value in self._numbers)

    def keep_set_up(self) -> None:
        """If the call has changed weights or added hooks, the flags that say so must stay, or it would do so twice."""
        if self._before is None:
            return
        stamps, num_hooks = self._before
        with plain():
            if num_hooks == self._num_hooks() and all(stamp.fits(stamp.tensor) for stamp in stamps):
                return
            self._numbers = [(holder, name, holder.get(name)) for holder, name, _ in self._numbers]
            self._buffers = {(layer, name): layer.get_buffer(name).clone() for layer, name in self._buffers}
            self._scalars = []

    def _weights(self) -> list[torch.Tensor]:
        """Reading sharded ones would communicate."""
        weights = (weight for layer in self._layers for weight in layer._parameters.values())
        return [weight for weight in weights if type(weight) is torch.nn.Parameter]

    def _num_hooks(self) -> int:
        of_layers = sum(len(layer._forward_hooks) + len(layer._backward_hooks) for layer in self._layers)
        return of_layers + sum(len(weight._backward_hooks or ()) for weight in self._weights())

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
                if any(tensor._version != version for tensor, version in self.arguments.versions):
                    raise ModelError(
                        "training.checkpoint_activations=true: an input of a block was changed in place, so the block "
                        "cannot be computed again: write x = x + y instead of x += y, and omit inplace=True"
                    )
                buffers = [(layer._buffers, name, values.clone()) for (layer, name), values in self._buffers.items()]
                buffers += [(holder, name, value.clone()) for holder, name, value in self._scalars]
                arguments = self.arguments.again()
            for holder, name, value in (*self._numbers, *buffers):
                undo.callback(holder.update, {name: holder.get(name)})
                holder[name] = value
            for generator, state in self._generators:
                undo.callback(generator.set, generator.get())
                generator.set(state)
            yield arguments
