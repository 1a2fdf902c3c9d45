"""The model of `model.factory` on NumPy or CuPy as `Blocks`, so that a job trains it like a built-in one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage
from hpctrain.layout.slabs import WHOLE
from hpctrain.model_parallel.nn_blocks import NnBlocks, may_skip_input_gradient
from hpctrain.model_parallel.pipeline.nn_stage import OnOtherStage
from hpctrain.model_parallel.tensor.own_placements import own_placements
from hpctrain.models.model_size import BlockSize, ModelSize
from hpctrain.nn.module import Module, Parameter
from hpctrain.nn.without_communication import Note, without_communication


class FactoryBlocks(NnBlocks):
    """Implements `Blocks`. Each rank creates the whole model, and then keeps its stage."""

    domain = WHOLE

    def __init__(self, create: Callable[[], Module], made: Module | None = None) -> None:
        """`create` calls the factory; `made` is the result of an earlier call. Raises ModelError."""
        super().__init__(create() if made is None else made, {})
        self._create, self._axes = create, ModelAxes()
        self._note: list[Note] = []  # of the last `build_copy`

    @property
    def size(self) -> ModelSize:
        """Tied weights count for the first block that has them."""
        seen: set[Parameter] = set()
        sizes = []
        for block in self.blocks.values():
            own = {parameter for _, parameter in block.named_parameters()} - seen
            sizes.append(BlockSize(sum(parameter.value.size for parameter in own)))
            seen |= own
        return ModelSize(sizes)

    @property
    def num_frozen(self) -> Sequence[int]:
        """All weights are trained."""
        return [0] * len(self.names)

    def split_layers(self, axes: ModelAxes) -> None:
        """As the model's own placements say."""
        self._axes = axes.uncompared()
        self.placements = own_placements(self.model) if axes.tensor.size > 1 else {}
        super().split_layers(self._axes)
        if self.placed:
            self.placed.place_for_job()

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """The layers that the factory has returned."""
        stage = self.stage_of(chunks)
        if 0 in stage.chunks and may_skip_input_gradient(self.model):
            stage.chunks[0].skip_input_gradient()
        return stage

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Blocks of a second model, which all calls share."""
        self._note[:] = [note]
        return self._timed.build(chunks)

    @cached_property
    def _timed(self) -> FactoryBlocks:
        axes, notes = self._axes, self._note
        _, tensor, _ = without_communication(axes.domain, axes.tensor, axes.experts, lambda sent: notes[0](sent))
        other = FactoryBlocks(self._create)
        other.split_layers(ModelAxes(tensor=tensor))
        return other

    def free_others(self, stage: Stage) -> None:
        """Keeps only the stage. A layer that still reaches other weights, as through a function, gets an error."""
        own = {parameter for _, parameter in stage.model.named_parameters()}
        for name, parameter in self.model.named_parameters():
            if parameter not in own:
                parameter.value = parameter.gradient = OnOtherStage(name)
        vars(self).pop("_timed", None)
        self.model, self.placed = stage.model, None
