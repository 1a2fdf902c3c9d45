"""A model of `hpctrain.nn` in the user's own loop as a `DivisibleModel`: ranks can only split its layers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage
from hpctrain.layout.parts import Parts
from hpctrain.model_parallel.placements import LayerPlacement

if TYPE_CHECKING:
    from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers


class NnLoopModel:
    """Implements `DivisibleModel`. Settings for the other axes are refused before."""

    names: Sequence[str] = ("",)
    notes: Sequence[str] = ()
    stage = samples = None

    def __init__(self, model: Any, placements: Mapping[str, LayerPlacement], optimizers: Sequence[Any]) -> None:
        self._model, self._placements, self._optimizers = model, placements, optimizers
        self._layers: PlacedLayers | None = None

    @property
    def parts(self) -> Mapping[str, Parts]:
        """Of the split layers."""
        return self._layers.parts if self._layers else {}

    def split_samples(self, axes: ModelAxes) -> None:
        """Does nothing."""

    def split_layers(self, axes: ModelAxes) -> None:
        """As the placements say, with the weights of rank 0."""
        if self._placements and axes.world:
            from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers

            group = axes.groups["tensor"]
            self._layers = axes.ranks.each(lambda: PlacedLayers(self._model, self._placements, axes.tensor, group))
            for _, parameter in self._model.named_parameters():
                axes.world.broadcast(parameter.value)

    def split_experts(self, axes: ModelAxes) -> None:
        """Does nothing."""

    def check_split(self, axes: ModelAxes) -> None:
        """Does nothing: the placements were checked by the rules of the layers."""

    def check_blocks(self, *, same_bits: bool) -> None:
        """Does nothing."""

    def choose_cut(self, num_chunks: int) -> None:
        """The model is not cut."""

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Reduces the model itself and its optimizers."""
        if self._layers:
            self._layers.place(self._optimizers)
        return Stage(self._model, {0: self._model})

    def free_others(self, stage: Stage) -> None:
        """Does nothing."""

    def take_over(self, *, shows_wholes: bool) -> PlacedLayers | None:
        """Returns what ranks have split."""
        return self._layers
