"""Descriptions of layers: a built-in model can be examined, counted and cut before anything is allocated."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.nn.layer_interface import Layer, Layers


@dataclass(frozen=True, eq=False)
class LayerSpec:
    """A call that creates a layer. Each spec is a separate layer, also if two calls have the same arguments.

    Attributes:
        layer: name of its method.
        arguments: of the call, with specs in place of layers.
    """

    layer: str
    arguments: tuple[Any, ...]

    def make(self, layers: Layers[Layer], made: dict[LayerSpec, Layer]) -> Layer:
        """Create the layer, unless it is in `made` already; it and the layers that it needs are added there."""
        if self not in made:
            made[self] = getattr(layers, self.layer)(*(_made(argument, layers, made) for argument in self.arguments))
        return made[self]


class LayerSpecs:
    """Implements `Layers` without creating any layer: each is a `LayerSpec`."""

    def __getattr__(self, layer: str) -> Callable[..., LayerSpec]:
        return lambda *arguments: LayerSpec(layer, arguments)


def _made(argument: Any, layers: Layers[Layer], made: dict[LayerSpec, Layer]) -> Any:
    if isinstance(argument, LayerSpec):
        return argument.make(layers, made)
    if isinstance(argument, Mapping):
        return {name: spec.make(layers, made) for name, spec in argument.items()}
    return argument
