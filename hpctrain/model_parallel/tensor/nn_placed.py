"""Divides the layers of a model of `hpctrain.nn` among ranks, according to placements.

The effect of these layers on whole and split activations (see `nn.features`) is known, so placements are checked
without computing anything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from importlib import import_module
from typing import Any
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import on_host, package_of
from hpctrain.arrays.parts import among_zeros, take_part
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.model_parallel.checks.same_samples import check_same_samples
from hpctrain.model_parallel.placements import Column, LayerPlacement, Row, by_layer, parts_of_linear
from hpctrain.model_parallel.tensor.nn_split_linear import SplitLinear
from hpctrain.nn.activation import GELU, ReLU, Sigmoid, Tanh
from hpctrain.nn.attention import CausalAttention
from hpctrain.nn.dropout import Dropout, DropoutOfPart
from hpctrain.nn.features import Features, after_attention, parameter_parts, require_features
from hpctrain.nn.linear import Linear
from hpctrain.nn.module import Module
from hpctrain.nn.residual import Beside, Residual, SideBySide
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.tensor_axis import TensorAxis

Change = Callable[[], object]


class PlacedLayers:
    """This rank's part of a model.

    Attributes:
        parts: of each divided parameter, by name.
    """

    def __init__(
        self, model: Any, placements: Mapping[str, LayerPlacement], axis: TensorAxis, group: Group | None = None
    ) -> None:
        """`axis`: the ranks that divide the model, and `group` the same ranks, needed to place a model.

        Raises ModelError if placements do not fit a layer, or each other.
        """
        if not isinstance(model, Sequential):
            raise ModelError(f"placements: the layers of a {type(model).__qualname__} have no names: use a Sequential")
        self._model, self._axis, self._ranks = model, axis, group
        self._placements = by_layer(placements, dict(_layers(model)))
        self.parts: dict[str, Parts] = {}
        self._changes: list[tuple[Change, Change]] = []  # functions that divide a layer, and that undo this
        self._given_to_dropout: dict[tuple[Sequential, int], Features] = {}  # by its Sequential and position
        if self._walk(model, "", None) is not None:
            raise ModelError(
                "placements: each rank only has some outputs of the model, but the loss needs all: end with "
                "column(gather=True), or with row()"
            )
        named = dict(model.named_parameters())
        self._parameters = {name: named[name] for name in self.parts}

    @property
    def _group(self) -> Group:
        assert self._ranks
        return self._ranks

    def _walk(self, layers: Sequential, path: str, given: Features) -> Features:
        """The output of these layers, given their input."""
        for position in range(len(layers.layers)):
            given = self._output(layers, position, path, given)
        return given

    def _output(self, layers: Sequential, position: int, path: str, given: Features) -> Features:
        """The output of one of these layers; also records how the layer changes."""
        own_name, layer = layers.named_layers()[position]
        name = f"{path}{own_name}"
        prefix = f'placements: "{name}": '
        if (placement := self._placements.get(name)) is not None:
            if not isinstance(layer, Linear) or not isinstance(placement, (Column, Row)):
                raise ModelError(f'placements: {placement} does not support "{name}", a {type(layer).__qualname__}')
            rows, columns = layer.weight.value.shape
            inputs, outputs = parts_of_linear(name, placement, columns, rows, self._axis.size, self._axis.rank)
            gathers = isinstance(placement, Column) and placement.gather
            split = partial(self._split, layer, inputs, outputs, gathers)
            self._refuse_tied(name, layer)
            self._changes.append((lambda: layers.replace(position, split()), lambda: layers.replace(position, layer)))
            for own, parts in parameter_parts(inputs, outputs, gathers).items():
                if getattr(layer, own) is not None:
                    self.parts[f"{name}.{own}"] = parts
            require_features(f"{prefix}split_linear", given, None if inputs.is_whole else inputs)
            return None if gathers or outputs.is_whole else outputs
        if isinstance(layer, SideBySide):
            found = [self._output(layer, index, f"{name}.", given) for index in range(len(layer.layers))]
            if any(found) and not all(found):
                raise ModelError(f"{prefix}only some of its layers return divided activations: place all, or none")
            return Part.beside([*filter(None, found)]) if any(found) else None
        if isinstance(layer, (Residual, Beside)):
            if self._walk(layer, f"{name}.", None) is not None:
                raise ModelError(f'placements: the branch "{name}" returns divided activations: end it with row()')
        elif isinstance(layer, Sequential):
            return self._walk(layer, f"{name}.", given)
        if isinstance(layer, Dropout) and self._given_to_dropout.setdefault((layers, position), given) != given:
            raise ModelError(
                f"{prefix}the Sequential around this Dropout stands at several places, whose activations are divided "
                "differently: give each place a Sequential of its own"
            )
        if given is None or isinstance(layer, (ReLU, GELU, Tanh, Sigmoid)):
            return given
        if isinstance(layer, Dropout):
            of_part = partial(layers.replace, position, DropoutOfPart(layer, given.number))
            self._changes.append((of_part, partial(layers.replace, position, layer)))
            return given
        if isinstance(layer, CausalAttention):
            heads, size = {"heads": layer.heads, "kv_heads": layer.kv_heads}, self._axis.size
            for attribute, number in heads.items():
                if number % size:
                    raise ModelError(
                        f'placements: "{name}" has {number} {attribute}, which is not a multiple of tensor={size}'
                    )
                self._set(layer, attribute, number // size)
            of_queries, of_keys = (Part.of(number, size, self._axis.rank) for number in heads.values())
            return after_attention(f"{prefix}split_attention", given, of_queries, of_keys)
        require_features(f"{prefix}{type(layer).__qualname__}", given, None)
        return None

    def _refuse_tied(self, name: str, layer: Linear) -> None:
        own = {its for _, its in layer.named_parameters()}
        for other, its in _layers(self._model):
            if other != name and not isinstance(its, Sequential) and own & {its for _, its in its.named_parameters()}:
                raise ModelError(
                    f'placements: the weights of "{name}" are also those of "{other}", which needs all of them: omit '
                    f'"{name}"'
                )

    def _split(self, layer: Linear, inputs: Part, outputs: Part, gathers: bool) -> SplitLinear:
        """The part of a layer, with its own parameters."""
        weight, bias = layer.weight, layer.bias
        xp = import_module(package_of(weight.value))
        split = SplitLinear(xp, self._axis, inputs, outputs, gathers=gathers, weight=weight, bias=bias)
        split.training = layer.training
        if not layer.needs_input_gradient:
            split.skip_input_gradient()
        return split

    def _set(self, layer: Module, attribute: str, value: object) -> None:
        before = getattr(layer, attribute)
        self._changes.append((partial(setattr, layer, attribute, value), partial(setattr, layer, attribute, before)))

    def place(self, optimizers: Sequence[Any]) -> None:
        """Replace the whole model by this rank's part, and the state of `optimizers` too."""
        self._change(optimizers, take_part)
        self._arrange()

    def place_for_job(self) -> None:
        """The same before there is an optimizer. Passes do not compare the samples of ranks, which a job chooses."""
        self._change((), take_part)
        for change, _ in self._changes:
            change()

    def restore(self, optimizers: Sequence[Any] = ()) -> None:
        """Restore the whole model. All ranks of the axis."""
        self._disarrange()
        self._change(optimizers, self._gather)

    def stepping(self, action: str) -> AbstractContextManager[None]:
        """Parameters of `hpctrain.nn` are always the parts of this rank."""
        return nullcontext()

    @contextmanager
    def whole(self) -> Iterator[None]:
        """Context in which each rank has the whole model, which it can compute alone. All ranks of the axis."""
        own = {name: (its.value, its.gradient) for name, its in self._parameters.items()}
        self.restore()
        try:
            yield
        finally:
            for name, parameter in self._parameters.items():
                changed = take_part(parameter.value, self.parts[name])
                parameter.value, parameter.gradient = own[name]
                if (changed != parameter.value).sum():
                    parameter.value[...] = changed
            self._arrange()

    def _change(self, optimizers: Sequence[Any], change: Callable[[Any, Parts], Any]) -> None:
        for name, parameter in self._parameters.items():
            parameter.value = change(parameter.value, self.parts[name])
            parameter.gradient = parameter.value * 0
            for optimizer in optimizers:
                optimizer.parts[name] = slice(0, int(parameter.value.size))
                for kind in optimizer.slots:
                    optimizer.move_state(f"{name}.{kind}", partial(_changed, change, self.parts[name]))

    def _arrange(self) -> None:
        for change, _ in self._changes:
            change()
        self._model.forward_pass = self._forward_pass  # type: ignore[method-assign]

    def _disarrange(self) -> None:
        del self._model.forward_pass
        for _, change_back in self._changes:
            change_back()

    def agree(self, *samples: Any) -> None:
        """Check that ranks compute the same samples. All ranks of the axis; raises ModelError, on all of them."""
        checksum = 0
        for x in samples:
            checksum = crc32(np.ascontiguousarray(on_host(x)).view(np.uint8).data, checksum) if x.size else checksum
        check_same_samples(self._group, checksum)

    def _forward_pass(self, x: Any) -> Any:
        """A forward pass with the same samples on all ranks of the axis."""
        self.agree(x)
        return type(self._model).forward_pass(self._model, x)

    def _gather(self, own: Any, parts: Parts) -> Any:
        """The whole array; its bits are summed as integers, so the result is exact."""
        return self._group.all_reduce(among_zeros(own.view(f"int{8 * own.itemsize}"), parts)).view(own.dtype)


def _changed(change: Callable[[Any, Parts], Any], parts: Parts, array: Any) -> Any:
    return change(array, parts)


def _layers(layers: Sequential, path: str = "") -> Iterator[tuple[str, Module]]:
    """All layers by name."""
    for name, layer in layers.named_layers():
        yield f"{path}{name}", layer
        if isinstance(layer, Sequential):
            yield from _layers(layer, f"{path}{name}.")
