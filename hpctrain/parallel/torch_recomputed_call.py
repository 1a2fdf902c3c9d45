"""`RecomputedForward`: the `forward` of a block, which the backward pass repeats in the state of its first call.

torch's `checkpoint` restores autocast, and the generators of the CPU and of positional tensors. That is too little for
a model that was not written for it: its blocks may draw from other generators, update buffers, or append to a cache.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch

from hpctrain.arrays.global_generators import generator_state, global_generators
from hpctrain.arrays.late_read import LateRead
from hpctrain.base.user_objects import is_generator
from hpctrain.errors import ModelError
from hpctrain.parallel.torch_block_arguments import BlockArguments
from hpctrain.parallel.torch_block_guards import RESTORED_NUMBERS, TORCH_ATTRIBUTES, read_guards, read_traces
from hpctrain.torch_support.torch_model_blocks import BlockUse
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_snapshot import Stamp

_LARGE_BYTES = 2**20  # of a buffer that may be a table or a mask
_NO_CALIBRATION = (
    "training.checkpoint_activations=true: a block updates a frozen parameter in each call, and also stores other "
    "values. Its first call was taken for a calibration, so the gradients of that one step are wrong. To avoid this, "
    "make the parameter a buffer"
)
_Values = dict[tuple[torch.nn.Module, str], Any]  # by the layer and the name of an attribute, a buffer or a parameter


@dataclass(eq=False)
class RecomputedForward:
    """`layers`: all that the wrapped function calls. `checkpoint`: gets a function and its tensors."""

    __wrapped__: Callable[..., Any]
    layers: Sequence[torch.nn.Module]
    checkpoint: Callable[..., Any]
    use: BlockUse
    _is_constant: dict[tuple[Any, ...], bool] = field(default_factory=dict)  # by large buffer or frozen parameter
    _seen_modes: set[str] = field(default_factory=set)
    _has_assigned_numbers: bool = False
    _has_just_calibrated: bool = False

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
                with ExitStack() as undo:
                    return call(tensors, first_calls[0].restore(undo))
            mode = "train" if any(layer.training for layer in self.layers) else "eval"
            may_set_up = self._has_assigned_numbers or "train" not in self._seen_modes
            first = _FirstCall(self.layers, others, self._is_constant, may_set_up=may_set_up)
            first_calls.append(first)
            outputs = call(tensors, others)
            others.clear()
            self._has_assigned_numbers |= first.has_assigned_numbers()  # before `end`, which may forget the old ones
            with plain():
                first.end(is_new_mode=mode not in self._seen_modes)
                if self._has_just_calibrated and not first.is_calibration and first.has_changed_frozen():
                    warnings.warn(_NO_CALIBRATION, stacklevel=1)
            self._has_just_calibrated = first.is_calibration
            self._seen_modes.add(mode)
            return outputs

        return self.checkpoint(compute, *[value if isinstance(value, torch.Tensor) else None for value in values])


class _FirstCall:
    """The state before a call: its arguments, the generators, and the modes, numbers and buffers of the layers.

    Frozen parameters count as buffers, because a block may update them itself, as a vector quantizer does its codebook.
    But a call may also calibrate them once, as in `if self.std is None`. A recomputation would skip that branch, so it
    gets the values after such a call.
    """

    def __init__(
        self, layers: Sequence[torch.nn.Module], arguments: list[Any], is_constant: dict[Any, bool], *, may_set_up: bool
    ) -> None:
        self._layers, self._is_constant = layers, is_constant
        self._weight_changes: list[LateRead] = []
        self._after: _Values = {}
        self.is_calibration = False
        with plain():
            self._arguments = BlockArguments(arguments)
            self._before, generators = self._read_layers()
            self._guards = read_guards(layers) if self._frozen() else None
            self._traces = read_traces(layers) if may_set_up and self._frozen() else None
            self._watched = None
            if may_set_up:
                self._watched = [*map(Stamp.of, self._weights())], self._num_hooks(), self._marks()
        states = [*global_generators().values(), *map(generator_state, generators + self._arguments.generators)]
        self._generators = [(state, state.get()) for state in states]

    def _read_layers(self) -> tuple[_Values, list[Any]]:
        """Return their numbers with copies of their buffers and scalar tensors, and their generators."""
        values: _Values = {}
        generators = []
        for layer in self._layers:
            for name, value in vars(layer).items():
                if type(value) in RESTORED_NUMBERS:
                    values[layer, name] = value
                elif type(value) is torch.Tensor and value.numel() == 1 and not value.requires_grad:
                    values[layer, name] = value.clone()
                elif name not in TORCH_ATTRIBUTES and is_generator(value):
                    generators.append(value)
            for name, buffer in layer._buffers.items():
                is_dense = type(buffer) is torch.Tensor and buffer.layout == torch.strided and not buffer.is_meta
                if buffer is not None and is_dense and not self._is_constant.get((layer, name)):
                    values[layer, name] = buffer.clone()
            for name, weight in layer._parameters.items():
                if type(weight) is not torch.nn.Parameter or weight.requires_grad:
                    continue
                is_dense = weight.layout == torch.strided and not weight.is_meta
                is_quantized = weight.itemsize == 1 and weight.is_floating_point()  # torch cannot compare float4
                if is_dense and not is_quantized and not self._is_constant.get((layer, name, layer.training)):
                    values[layer, name] = weight.detach().clone()
        return values, generators

    def _frozen(self) -> _Values:
        """Return the copies of frozen parameters."""
        return {(layer, name): value for (layer, name), value in self._before.items() if name in layer._parameters}

    def has_changed_frozen(self) -> bool:
        """Whether a frozen parameter differs from its copy. This waits for a GPU."""
        pairs = [(before, layer._parameters[name]) for (layer, name), before in self._frozen().items()]
        return any(type(now) is torch.nn.Parameter and not torch.equal(before, now) for before, now in pairs)

    def _keep_calibration(self, *, is_new_mode: bool) -> None:
        """If the call has changed both a guard and frozen parameters, take the state after it.

        Most calibrations are in the first call, so there any changed attribute counts as a guard.
        """
        frozen = self._frozen()
        if not frozen:
            return
        has_new_trace = is_new_mode and self._traces is not None and self._traces != read_traces(self._layers)
        if (has_new_trace or self._guards != read_guards(self._layers)) and self.has_changed_frozen():
            self.is_calibration = True
            after, _ = self._read_layers()
            keys = frozen if self._watched is None else self._before  # as below, the flags of a set-up must stay too
            self._before |= {key: after[key] for key in keys if key in after}

    def has_assigned_numbers(self) -> bool:
        """Whether the call has assigned a counter or a flag."""
        values = self._before.items()
        return any(
            type(value) in RESTORED_NUMBERS and vars(layer).get(name) is not value for (layer, name), value in values
        )

    def end(self, *, is_new_mode: bool) -> None:
        """Find out what the call has changed."""
        self._arguments.release_changed()
        self._forget_unchanged_weights(self._before)

        # Keep no copies of a large buffer that its first call in training has left alone. Comparing waits for a GPU.
        for (layer, name), before in [*self._before.items()]:
            is_large = name in layer._buffers and before.nbytes > _LARGE_BYTES
            if is_large and (layer, name) not in self._is_constant and (layer.training or is_new_mode):
                if not torch.equal(before, layer.get_buffer(name)):
                    self._is_constant[layer, name] = False
                elif layer.training:
                    self._is_constant[layer, name] = True
                    del self._before[layer, name]

        self._keep_calibration(is_new_mode=is_new_mode)

        # If the call has changed weights or added hooks, the flags that say so must stay, or it would do so twice.
        # Only values show a change through `.data`. The backward pass reads that result, so this one need not wait.
        if self._watched is not None:
            stamps, num_hooks, marks = self._watched
            if num_hooks != self._num_hooks() or not all(stamp.is_of(stamp.tensor) for stamp in stamps):
                self._before, _ = self._read_layers()
                self._forget_unchanged_weights(self._before)
            elif is_new_mode or marks != self._marks() or self._has_changed_host_buffer():
                self._after, _ = self._read_layers()
                self._forget_unchanged_weights(self._after)
                for device in {stamp.values.device for stamp in stamps}:
                    changes = [stamp.differs() for stamp in stamps if stamp.values.device == device]
                    self._weight_changes.append(LateRead(torch.stack(changes)))

    def _forget_unchanged_weights(self, values: _Values) -> None:
        """Most frozen parameters never change, and their copies would take as much memory as the model.

        Comparing waits for a GPU, so a large one is compared once in each mode, and a small one only on the host.
        """
        for (layer, name), before in [*values.items()]:
            weight, key = layer._parameters.get(name), (layer, name, layer.training)
            is_large = weight is not None and before.nbytes > _LARGE_BYTES
            if weight is None or key in self._is_constant or not (is_large or weight.is_cpu):
                continue
            if not torch.equal(before, weight):
                self._is_constant[key] = False
                continue
            del values[layer, name]
            if is_large:
                self._is_constant[key] = True

    def _has_changed_host_buffer(self) -> bool:
        """A flag of several elements may be written through `.data` too. On a GPU, looking would cost a wait."""
        for (layer, name), before in self._before.items():
            buffer = layer._buffers.get(name)
            if buffer is None or not buffer.is_cpu or buffer.nbytes > _LARGE_BYTES:
                continue
            if not torch.equal(buffer, before):
                return True
        return False

    def _marks(self) -> list[Any]:
        """What the host knows without a wait: the numbers, and how often torch has seen each tensor change."""
        values: list[Any] = [vars(layer).get(name, layer._buffers.get(name)) for layer, name in self._before]
        tensors = [value for value in values if type(value) is torch.Tensor and not value.is_inference()]
        numbers = [value for value in values if type(value) in RESTORED_NUMBERS]
        numbers += [tensor.item() for tensor in tensors if tensor.is_cpu and tensor.numel() == 1]
        return numbers + [(id(tensor), tensor._version) for tensor in tensors]

    def _weights(self) -> list[torch.Tensor]:
        """Those that a recomputation does not get copies of. Reading sharded ones would communicate."""
        named = ((layer, name, weight) for layer in self._layers for name, weight in layer._parameters.items())
        weights = (weight for layer, name, weight in named if (layer, name) not in self._before)
        return [weight for weight in weights if type(weight) is torch.nn.Parameter]

    def _num_hooks(self) -> int:
        of_layers = sum(len(layer._forward_hooks) + len(layer._backward_hooks) for layer in self._layers)
        return of_layers + sum(len(weight._backward_hooks or ()) for weight in self._weights())

    def restore(self, undo: ExitStack) -> list[Any]:
        """Load that state until `undo` closes, and return the arguments."""
        values = self._before
        if any(changes.read().any() for changes in self._weight_changes):
            values = self._after
        for generator, state in self._generators:
            undo.callback(generator.set, generator.get())
            generator.set(state)
        with plain():
            if any(tensor._version != version for tensor, version in self._arguments.versions):
                raise ModelError(
                    "training.checkpoint_activations=true: an input of a block was changed in place, so the block "
                    "cannot be computed again: write x = x + y instead of x += y, and omit inplace=True"
                )
            copies = {(layer, name): _copy_for(layer, name, value) for (layer, name), value in values.items()}
            undo.callback(_swap, _swap(copies))
            return self._arguments.again()


def _copy_for(layer: torch.nn.Module, name: str, value: Any) -> Any:
    """Return what a recomputation may change in place of that attribute."""
    if type(value) in RESTORED_NUMBERS:
        return value
    weight = layer._parameters.get(name)
    if weight is None:
        return value.clone()
    copy = torch.nn.Parameter(value.clone(), requires_grad=False)
    vars(copy).update(vars(weight))
    return copy


def _swap(values: _Values) -> _Values:
    """Assign them, and return the previous ones. `setattr` is slow, and would run the hooks for new buffers."""
    previous = {}
    for (layer, name), value in values.items():
        holder: dict[str, Any] = vars(layer)
        if name in layer._buffers:
            holder = layer._buffers
        elif name in layer._parameters:
            holder = layer._parameters
        previous[layer, name] = holder.get(name)
        holder[name] = value
    return previous
