"""Layers one after the other."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, Module, Parameter, Saved


class Sequential(Module):
    """A model in which each layer takes the output of the layer before it, like torch.nn.Sequential.

    A pipeline cuts the model between these layers. The name of a parameter begins with the name of its layer, as in
    "0.weight" or "2.1.bias".

    Args:
        layers: a list of layers, whose names are then their positions, or a dict of layers by name.

    Example:
        from hpctrain import nn

        model = nn.Sequential([nn.Linear(np, 4, 8), nn.Tanh(np), nn.Linear(np, 8, 2)])
        nn.initialize(model, seed=0)
        assert model.forward(x.numpy()).shape == (len(x), 2)
    """

    def __init__(self, layers: Sequence[Module] | Mapping[str, Module]) -> None:
        super().__init__()
        named = layers if isinstance(layers, Mapping) else {str(index): layer for index, layer in enumerate(layers)}
        self._names, self.layers = list(named), list(named.values())
        self._first_learning = 0
        for name, layer in named.items():
            if isinstance(layer, type) or not hasattr(layer, "forward_pass"):
                raise ModelError(
                    f'the layer "{name}" of a Sequential is {layer!r:.80}, but must be an hpctrain.nn.Module'
                )
        for layer in self.layers[1:]:
            if own_passes := getattr(layer, "own_passes", None):
                own_passes.follows_layer = True

    @property
    def _first(self) -> int:
        """Backward ends with this layer."""
        return 0 if self.needs_input_gradient else self._first_learning

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Calls all layers."""
        self._saved = None  # each layer has its own, and frees it when it has the next
        saved: list[Saved] = []
        for layer in self.layers:
            try:
                x, its = layer.forward_pass(x)
            except Exception as error:
                name, shape = self._names[len(saved)], getattr(x, "shape", None)
                error.add_note(f'in the layer "{name}" ({type(layer).__name__}), whose input has the shape {shape}')
                raise
            saved.append(its)
        return x, saved

    def _backward(self, gradient: Array, saved: Saved) -> Array | None:
        # Both halves of a layer run before the next one, so that only the data of one layer are kept.
        for position in reversed(range(self._first, len(self.layers))):
            gradient = self.layers[position].backward_pass(gradient, saved[position])
        return gradient if self.needs_input_gradient else None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        kept = []
        for position in reversed(range(self._first, len(self.layers))):
            gradient, its = self.layers[position].backward_input(gradient, saved[position])
            kept.append((self.layers[position], its))
        return (gradient if self.needs_input_gradient else None), kept

    def _backward_weight(self, kept: Saved) -> None:
        for layer, its in kept:
            layer.backward_weight(its)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """Return a list of (name, `Parameter`) pairs for all layers, with names such as "0.weight".

        A parameter that several layers share appears once, under its first name.
        """
        names: dict[Parameter, str] = {}
        for own_name, layer in zip(self._names, self.layers, strict=True):
            for name, parameter in layer.named_parameters():
                names.setdefault(parameter, f"{own_name}.{name}")
        return [(name, parameter) for parameter, name in names.items()]

    def named_buffers(self) -> list[tuple[str, Array]]:
        """Return a list of (name, array) pairs for all layers, with names such as "1.running_mean".

        A buffer of a layer that is used twice appears once, under its first name.
        """
        named: dict[int, tuple[str, Array]] = {}
        for own_name, layer in zip(self._names, self.layers, strict=True):
            for name, array in layer.named_buffers():
                named.setdefault(id(array), (f"{own_name}.{name}", array))
        return [*named.values()]

    def named_layers(self) -> list[tuple[str, Module]]:
        """Return a list of (name, layer) pairs in order, without the layers that are nested inside these layers."""
        return list(zip(self._names, self.layers, strict=True))

    def replace(self, position: int, layer: Module) -> None:
        """Replace one layer by another layer, which takes over its name.

        Args:
            position: the index of the layer, from 0.
            layer: the new layer.
        """
        self.layers[position] = layer

    def modules(self) -> Iterator[Module]:
        """Yield this module, and all modules inside it."""
        yield self
        for layer in self.layers:
            yield from layer.modules()

    def part(self, names: Sequence[str]) -> Sequential:
        """Internal: return some layers as a separate model, such as the stage of a pipeline.

        The backward passes of that model count as passes of this model, so they call the callbacks of this model.

        Args:
            names: the names of the layers.
        """
        layers = dict(zip(self._names, self.layers, strict=True))
        part = Sequential({name: layers[name] for name in names})
        part._before_backward, part._after_backward = self._before_backward, self._after_backward
        return part

    def skip_input_gradient(self) -> None:
        """Let `backward` end at the first layer that has parameters, and return None.

        In a subclass that implements its own passes, this does nothing, because those passes may need the gradient.
        """
        if self.own_passes:
            return
        super().skip_input_gradient()
        learning = [position for position, layer in enumerate(self.layers) if layer.named_parameters()]
        self._first_learning = learning[0] if learning else len(self.layers)
        for position in learning[:1]:
            self.layers[position].skip_input_gradient()
