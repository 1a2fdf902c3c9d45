"""A user's model of `hpctrain.nn` as a `DivisibleModel`, in jobs and in loops: a Sequential's layers are its blocks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage
from hpctrain.base.formatting import listed
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts
from hpctrain.model_parallel.pipeline.nn_shared_dropout import with_shared_dropout
from hpctrain.model_parallel.placements import LayerPlacement
from hpctrain.nn.batch_norm import BatchNorm
from hpctrain.nn.module import Module, Parameter
from hpctrain.nn.own_model import named_modules
from hpctrain.nn.own_passes import title
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.ties import reached_parameters

if TYPE_CHECKING:
    from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers

_MOST_NAMED = 4
_PASSES = [name for name in dir(Sequential) if name.lstrip("_").startswith(("forward", "backward"))]


class StageLayers(Sequential):
    """Some layers of a model. A parameter that an earlier layer shares keeps the name that it has there."""

    def __init__(self, layers: Mapping[str, Module], names: Mapping[Parameter, str]) -> None:
        super().__init__(layers)
        self._names_in_model = names

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """By their names in the whole model. They include those of layers of other stages that a layer holds."""
        parameters = dict.fromkeys(parameter for layer in self.layers for parameter in reached_parameters(layer))
        return [(self._names_in_model[parameter], parameter) for parameter in parameters]


class NnBlocks:
    """Implements `DivisibleModel`, except for `build` and `free_others`, which differ between jobs and loops.

    Attributes:
        model: the whole one.
        placements: of the layers that ranks split.
        placed: these layers, after `split_layers`.
        parts: of their parameters.
    """

    notes: Sequence[str] = ()

    def __init__(self, model: Any, placements: Mapping[str, LayerPlacement]) -> None:
        self.model, self.placements = model, placements
        self.placed: PlacedLayers | None = None
        self.parts: Mapping[str, Parts] = {}
        # A subclass with its own passes, such as Residual, is more than one layer after the other.
        self._is_chain = all(getattr(type(model), name, None) is getattr(Sequential, name) for name in _PASSES)

    @property
    def blocks(self) -> dict[str, Module]:
        """By name. Any other model than a Sequential is one block."""
        return dict(self.model.named_layers()) if self._is_chain else {"": self.model}

    @property
    def names(self) -> Sequence[str]:
        """Of the blocks."""
        return [*self.blocks]

    @property
    def num_weights(self) -> Sequence[int]:
        """Of each block on this rank."""
        return [sum(its.value.size for _, its in block.named_parameters()) for block in self.blocks.values()]

    def split_samples(self, axes: ModelAxes) -> None:
        """Raises ModelError if ranks are to divide samples."""
        if axes.domain.size > 1:
            raise ModelError(
                f"parallel.domain={axes.domain.size} needs a rule for each layer, which only built-in models have, and "
                f"not {self._some_layers()}: use parallel.pipeline or parallel.shard"
            )

    def split_layers(self, axes: ModelAxes) -> None:
        """As the placements say. Also gives all ranks the weights of rank 0, which replicas alone would get later."""
        if axes.tensor.size > 1 and not self.placements:
            raise ModelError(
                f"parallel.tensor={axes.tensor.size} needs a rule for the layers to split, and there is none for "
                f"{self._some_layers()}: use parallel.pipeline or parallel.shard, or place the Linear layers with a "
                "method tensor_placements() of the Sequential"
            )
        if self.placements:
            from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers

            group = axes.groups.get("tensor")
            self.placed = axes.ranks.each(lambda: PlacedLayers(self.model, self.placements, axes.tensor, group))
            self.parts = self.placed.parts
        if axes.world and (self.placed or axes.num_stages > 1):
            for _, parameter in self.model.named_parameters():
                axes.world.broadcast(parameter.value)
            for _, array in self.model.named_buffers():
                array[...] = axes.world.broadcast(array.reshape(-1).copy()).reshape(array.shape)

    def _some_layers(self) -> str:
        """The user's own ones, or else those with weights."""
        layers = [(path, layer) for path, layer in named_modules(self.model) if not isinstance(layer, Sequential)]
        named = [entry for entry in layers if entry[1].own_passes]
        named = named or [entry for entry in layers if entry[1].named_parameters()]
        titles = [title(layer, path) for path, layer in named[:_MOST_NAMED]]
        return listed(titles + ["others"] * (len(named) > _MOST_NAMED))

    def split_experts(self, axes: ModelAxes) -> None:
        """Does nothing: the settings refuse it."""

    def check_split(self, axes: ModelAxes) -> None:
        """Does nothing: the placements were checked by the rules of the layers."""

    def check_blocks(self, *, same_bits: bool) -> None:
        """Raises ModelError for a model without blocks, for BatchNorm, and for buffers that blocks share."""
        if not self._is_chain:
            raise ModelError(
                f"a pipeline cuts a Sequential between its layers, but the model is a {type(self.model).__name__} with "
                "passes of its own: put its parts into an hpctrain.nn.Sequential"
            )
        for path, layer in named_modules(self.model):
            if isinstance(layer, BatchNorm):
                raise ModelError(
                    f"{title(layer, path)} would normalise each micro-batch of a pipeline alone, and learn something "
                    "else: use nn.LayerNorm, or no pipeline"
                )
        first_block: dict[int, str] = {}
        for name, block in self.blocks.items():
            for buffer_name, array in block.named_buffers():
                if first_block.setdefault(id(array), name) != name:
                    raise ModelError(
                        f'the layers "{first_block[id(array)]}" and "{name}" share the buffer "{buffer_name}", but '
                        "each stage would change its own copy: give each layer its own, or use no pipeline"
                    )

    def stage_of(self, chunks: Mapping[int, range] | None) -> Stage:
        """These blocks, which are the layers of the model themselves."""
        if chunks is None or not self._is_chain:
            return Stage(self.model, {0: self.model})
        blocks, names = self.blocks, self.names
        own = {number: [names[index] for index in indices] for number, indices in chunks.items()}
        used = {name for of_chunk in own.values() for name in of_chunk}
        in_model = {parameter: name for name, parameter in self.model.named_parameters()}
        layers = StageLayers({name: blocks[name] for name in names if name in used}, in_model)
        parts = {
            number: with_shared_dropout(layers.part(of_chunk), [*blocks.values()], chunks[number])
            for number, of_chunk in own.items()
        }
        return Stage(layers, parts)


def may_skip_input_gradient(model: Module) -> bool:
    """Not if the model uses a layer with weights twice, or through another layer: that use needs the gradient."""
    learning = [module for module in model.modules() if module.named_parameters()]
    has_holders = any(len(reached_parameters(module)) > len(module.named_parameters()) for module in model.modules())
    return len(learning) == len({id(module) for module in learning}) and not has_holders
