"""A user's module in a job, whose layers are divided as its method `tensor_placements()` defines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import prod

import numpy as np
import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import held_shape
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.slabs import WHOLE
from hpctrain.nn.blocks import Stage
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import torch_axis
from hpctrain.nn.without_communication import Note, without_communication
from hpctrain.parallel.pipeline.torch_blocks import ModuleBlocks
from hpctrain.parallel.tensor.placements import Column, own_placements
from hpctrain.parallel.tensor.torch_placed import PlacedLayers, copy_structure
from hpctrain.parallel.tensor.torch_placement_check import check
from hpctrain.tracing.torch_deferred_init import why_whole


class PlacedBlocks:
    """Implements `Blocks` for a torch module with a method `tensor_placements()`, which returns its placements.

    In stages, its blocks are those of `ModuleBlocks`; otherwise the whole module is one block.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        axis: TensorAxis,
        inputs: np.ndarray,
        ranks: RankGroup,
        *,
        in_stages: bool = False,
    ) -> None:
        """`axis`: the ranks that divide the module. Called by all of `ranks`: those of the job, or only this process.

        Raises ModelError, on all of them, if they would compute other results for `inputs` than the whole module.
        """
        self._module, self._axis, self._in_stages = module, axis, in_stages
        self._placements = own_placements(module)
        if not self._placements:
            raise ModelError(
                f"parallel.tensor={axis.size}: a {type(module).__name__} does not define how its layers are divided: "
                'add a method, such as def tensor_placements(self): return {"expansion": hpctrain.column(), '
                '"contraction": hpctrain.row()}'
            )
        self._layers = PlacedLayers(module, self._placements, torch_axis(axis))
        if in_stages:
            self._layers.check_stages()
        samples = torch.from_numpy(inputs)
        found = ranks.collect(lambda: None if ranks.rank else check(module, self._placements, samples, axis.size))[0]
        assert found is not None
        self._found = found
        self._layers.expect(found)
        self.parts = self._layers.parts
        self.domain = WHOLE
        self.notes = why_whole(module)

    @property
    def names(self) -> Sequence[str]:
        """The names of the blocks; "" if the whole module is one block."""
        return ModuleBlocks(self._module).names if self._in_stages else [""]

    @property
    def num_weights(self) -> Sequence[int]:
        """Number of trained weights on this rank."""
        held = {
            its: prod(held_shape(self.parts[name])) if name in self.parts else its.numel()
            for name, its in self._module.named_parameters()
            if its.requires_grad
        }
        blocks = map(self._module.get_submodule, self.names)
        return [sum(held.get(its, 0) for its in block.parameters()) for block in blocks]

    def check(self, inputs: np.ndarray, *, same_bits: bool) -> None:
        """See `ModuleBlocks`."""
        ModuleBlocks(self._module).check(inputs, same_bits=same_bits)

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Uses the module itself, and reduces its parameters to those of this rank."""
        return self._build(self._module, self._layers, chunks)

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Before `build`."""
        module = copy_structure(self._module)
        _, axis, _ = without_communication(DomainAxis(), self._axis, ExpertAxis(), note)
        layers = PlacedLayers(module, self._placements, torch_axis(axis))
        layers.expect(self._found)
        stage = self._build(module, layers, chunks)
        for its in stage.model.parameters():
            its.data = its.data.clone()
        return stage

    def _build(self, module: torch.nn.Module, layers: PlacedLayers, chunks: Mapping[int, range] | None) -> Stage:
        last = [name for name, its in layers.placements.items() if isinstance(its, Column) and its.for_loss]
        classes = None
        if last:
            _, own = layers.parts_of_layer(last[-1])
            classes = SplitClasses(layers.axis, own.ranges[0], own.length)
        if self._in_stages and chunks:
            stage = ModuleBlocks(module).cut(chunks)
            layers.keep(stage.model)
        else:
            stage = Stage(module, dict.fromkeys(chunks or [0], module))
        layers.place()
        return replace(stage, classes=classes)
