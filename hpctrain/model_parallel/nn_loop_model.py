"""A model of `hpctrain.nn` in the user's own loop, which `distribute` reduces in place to this rank's part."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage, check_weights
from hpctrain.job.settings import Parallel
from hpctrain.layout.schedules.cut import chunk_ranges, cut_evenly
from hpctrain.model_parallel.nn_blocks import NnBlocks
from hpctrain.model_parallel.pipeline.nn_stage import NnStage
from hpctrain.model_parallel.placements import LayerPlacement
from hpctrain.nn.own_model import check_model


class NnLoopModel(NnBlocks):
    """Implements `DivisibleModel`. `stage`: this rank's, in a pipeline."""

    def __init__(
        self, model: Any, placements: Mapping[str, LayerPlacement], optimizers: Sequence[Any], settings: Parallel
    ) -> None:
        """Raises ModelError for mistakes in the layers of a pipeline."""
        super().__init__(model, placements)
        self._optimizers, self._cut = optimizers, settings.cut
        self._axes = ModelAxes()
        self.stage: NnStage | None = None
        if settings.pipeline != 1:
            check_model(model)

    def check_split(self, axes: ModelAxes) -> None:
        """Only notes the ranks, for `build`."""
        self._axes = axes

    def choose_cut(self, num_chunks: int) -> Sequence[range] | None:
        """As `cut` says; for "auto", with about as many weights in each chunk."""
        if num_chunks == 1:
            return None
        num_weights = self.num_weights
        starts = cut_evenly(num_weights, num_weights, num_chunks) if self._cut == "auto" else self._cut
        return chunk_ranges(len(num_weights), starts, num_chunks)

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Reduces the model itself and its optimizers, once no rank has refused its part."""
        if self.placed:
            self.placed.place(self._optimizers)
        stage = self.stage_of(chunks)
        if chunks:
            self._axes.ranks.each(lambda: check_weights(stage, self.names, chunks))
            self.stage = NnStage(self.model, stage, self._axes.groups["pipeline"], self._optimizers)
        return stage

    def free_others(self, stage: Stage) -> None:
        """Does nothing: `build` has, because the optimizer needs that."""
