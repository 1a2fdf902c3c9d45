"""A user's torch module as a `DivisibleModel`: in a job, and in the user's own loop.

Its structure is unknown, so each way to divide it is tried with example inputs, and compared with one process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import copy as shallow_copy
from dataclasses import replace
from functools import cached_property
from math import prod
from typing import TYPE_CHECKING, Any, Self

import torch

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage, check_weights
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.layout.parts import Parts, held_shape
from hpctrain.layout.schedules.cut import chunk_ranges, cut_evenly
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.model_parallel.loop_division import SplitLayers
from hpctrain.model_parallel.placements import LayerPlacement
from hpctrain.nn.torch_dropout import convert_dropout, unkey_dropout
from hpctrain.nn.torch_operator import torch_axis
from hpctrain.nn.without_communication import Note, without_communication
from hpctrain.parallel.adapters.torch_checks import check_trained
from hpctrain.parallel.adapters.torch_precision import in_precision
from hpctrain.parallel.plan import schedule_of
from hpctrain.torch_support.tracing.torch_deferred_init import (
    materialize,
    standing_in,
    why_whole,
    without_memory,
)
from hpctrain.torch_support.tracing.torch_initial_state import allocate_initial_state, repeat_initial_state
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

if TYPE_CHECKING:
    from hpctrain.model_parallel.domain.torch_split_samples import SplitSamples
    from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks
    from hpctrain.model_parallel.pipeline.torch_stage import LoopStage
    from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers


def required_placements(module: torch.nn.Module, degree: int) -> Mapping[str, LayerPlacement]:
    """Those that the module of a job defines for `parallel.tensor=degree`. Raises ModelError if it has none."""
    from hpctrain.model_parallel.tensor.own_placements import own_placements

    if not (placements := own_placements(module)):
        raise ModelError(
            f"parallel.tensor={degree}: a {type(module).__name__} does not define how its layers are divided: add a "
            'method, such as def tensor_placements(self): return {"expansion": hpctrain.column(), "contraction": '
            "hpctrain.row()}"
        )
    return placements


class LoopModule:
    """Implements `DivisibleModel`, for a module that has its optimizers already, and that the user's code may call.

    Attributes:
        stage: in a pipeline, from `build` on.
        samples: with the axis `domain`, from `check_split` on.
    """

    stage: LoopStage | None = None

    def __init__(
        self,
        module: torch.nn.Module,
        example_inputs: Any,
        placements: Mapping[str, LayerPlacement] | None,
        optimizers: Sequence[torch.optim.Optimizer],
        settings: Parallel,
        seed: int,
        precision: str = "full",
        warn: Callable[[str], None] | None = None,
    ) -> None:
        """`example_inputs`: see `torch_pytree.call_with`. `placements`: None for those that the module defines.

        `precision`: that of training, in which the checks compute too. `warn` gets notes during training.
        """
        check_trained(module)
        self._optimizers, self._settings, self._seed = optimizers, settings, seed
        self._module, self._inputs, self._placements = module, example_inputs, placements
        self._precision = precision
        self._warn = warn
        self._axes = ModelAxes()
        self._layers: PlacedLayers | None = None
        self.samples: SplitSamples | None = None
        self.notes = why_whole(module)

    def split_samples(self, axes: ModelAxes) -> None:
        """`check_split` finds their rows, because these also pass through split layers."""
        first, asked = next(tensors_in(self._inputs), None), f"domain={axes.domain.size}"
        if axes.domain.size > 1 and (first is None or first.dim() < 2 or len(first) < 2):
            raise SettingsError(
                f"{asked} needs example inputs for a check, at least two samples: distribute(..., {asked}, "
                "example_inputs=(inputs[:2],))"
            )

    def split_layers(self, axes: ModelAxes) -> None:
        """As the placements say."""
        module, placements = self._module, self._placements
        if not placements and axes.tensor.size == 1:
            return
        from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers

        if placements is None:
            placements = required_placements(module, axes.tensor.size)
            if axes.num_stages > 1:
                from hpctrain.model_parallel.tensor.torch_placed_names import without_tied

                placements = without_tied(module, placements)
        with standing_in(module):
            group = self._guarding(axes).get("tensor")
            self._layers = axes.ranks.each(lambda: PlacedLayers(module, placements, torch_axis(axes.tensor), group))
        self._placements = placements
        if axes.num_stages > 1:
            self._layers.check_stages()

    def split_experts(self, axes: ModelAxes) -> None:
        """Does nothing: the settings are refused."""

    def check_split(self, axes: ModelAxes) -> None:
        """With the weights of rank 0, which may be the only rank that has read them from a file."""
        self._axes, module, world = axes, self._module, axes.world
        if world and (self._layers or axes.domain.size > 1 or axes.num_stages > 1):
            deferred = without_memory(module)
            for tensor in (*module.parameters(), *module.buffers()):
                if id(tensor) not in deferred:
                    world.broadcast(tensor.detach())
        if self._layers:
            self._layers.expect(axes.ranks.collect(self._check_placements)[0])
        if axes.domain.size > 1:
            from hpctrain.model_parallel.domain.torch_split_check import checked_split

            groups = [*self._guarding(axes).values()]
            with self._as_in_training():
                self.samples = checked_split(
                    module, self._inputs, axes.domain, axes.ranks, self._layers, groups, compare=self._settings.check
                )

    def _check_placements(self) -> Any:
        """On rank 0, while the others sleep: they may share cores. Returns `PlacementFindings` there."""
        from hpctrain.model_parallel.tensor.torch_placement_check import check

        world = self._axes.world
        try:
            if world and world.rank:
                return None
            # Without `freeing_everything`, copies of the model would stay on the GPU.
            with freeing_everything(), standing_in(self._module), self._as_in_training():
                placements, degree = self._placements or {}, self._axes.tensor.size
                return check(self._module, placements, self._inputs, degree, in_loop=True, compare=self._settings.check)
        finally:
            if world:
                world.comm.idle_barrier()

    def _guarding(self, axes: ModelAxes) -> Mapping[str, Group]:
        """The groups whose ranks compare their samples in each pass."""
        return {axis: axes.groups[axis] for axis in ("domain", "tensor")}

    @cached_property
    def _blocks(self) -> ModuleBlocks:
        """With dropout that is the same for any mesh."""
        from hpctrain.model_parallel.pipeline.torch_block_trials import find_blocks

        convert_dropout(self._module, self._seed)
        with self._as_in_training():
            return find_blocks(self._module, self._inputs, compare=self._settings.check)

    def _as_in_training(self) -> AbstractContextManager[None]:
        return in_precision(self._module, self._precision)

    @property
    def _is_one_block(self) -> bool:
        """A module that ranks split without stages need not list its blocks."""
        return bool(self._layers or self.samples) and self._axes.num_stages == 1

    @property
    def names(self) -> Sequence[str]:
        """The paths of the blocks in the module; "" for the module itself."""
        return [""] if self._is_one_block else self._blocks.names

    @property
    def parts(self) -> Mapping[str, Parts]:
        """Of the split layers."""
        return self._layers.parts if self._layers else {}

    @property
    def domain(self) -> DomainPart:
        """Each rank reads whole samples."""
        return self.samples.part if self.samples else WHOLE

    @property
    def num_weights(self) -> Sequence[int]:
        """Counts only trained weights."""
        return self._count(trained=True)

    @property
    def num_frozen(self) -> Sequence[int]:
        """Counts the other weights."""
        return self._count(trained=False)

    def _count(self, *, trained: bool) -> Sequence[int]:
        held = {
            parameter: prod(held_shape(self.parts[name])) if name in self.parts else parameter.numel()
            for name, parameter in self._module.named_parameters()
            if parameter.requires_grad == trained
        }
        blocks = [self._module] if self._is_one_block else self._blocks.modules
        return [sum(held.get(parameter, 0) for parameter in block.parameters()) for block in blocks]

    def check_blocks(self, *, same_bits: bool) -> None:
        """Blocks that were found by a pass have been checked in it."""
        from hpctrain.model_parallel.pipeline.torch_block_trials import check_listed_blocks, check_samples_apart
        from hpctrain.model_parallel.pipeline.torch_blocks import lists_blocks

        compare = self._settings.check
        if lists_blocks(self._module):
            check_listed_blocks(
                self._module, self._blocks, self._inputs, self._precision, same_bits=same_bits, compare=compare
            )
        if compare and self._precision != "full" and len(self._inputs):
            convert_dropout(self._module, self._seed)
            check_samples_apart(self._module, self._inputs, self._precision)

    def free_others(self, stage: Stage) -> None:
        """Unless the user's code refers to them."""
        if stage.model is not self._module:
            self._blocks.free_others(stage.model)
            self._module = stage.model
            del self._blocks
            keep_freed_memory()  # each micro-batch allocates the same sizes

    def _split_copy(self, note: Note) -> Self:
        """With a module of its own, whose layers or samples are split without communication."""
        from hpctrain.model_parallel.domain.torch_split_samples import SplitSamples
        from hpctrain.model_parallel.tensor.torch_placed import copy_structure

        copy, axes = shallow_copy(self), self._axes
        vars(copy).pop("_blocks", None)
        copy._module = copy_structure(self._module)
        domain, tensor, _ = without_communication(axes.domain, axes.tensor, axes.experts, note)
        copy._axes = replace(axes, domain=domain, tensor=tensor)
        copy._layers = self._layers and self._layers.for_copy(copy._module, torch_axis(tensor))
        copy.samples = self.samples and SplitSamples(copy._module, self.samples.layout, domain, copy._layers)
        return copy

    def _cut(self, chunks: Mapping[int, range] | None) -> Stage:
        if chunks is None or self._is_one_block:
            return Stage(self._module, dict.fromkeys(chunks or [0], self._module))
        if self.samples:
            self.samples.check_cut(chunks, self.names)
        return self._blocks.cut(chunks)

    def _split(self, stage: Stage, chunks: Mapping[int, range] | None, optimizers: Sequence[Any] = ()) -> Stage:
        """Give the layers of a stage their memory, and let them compute the part of this rank."""
        layers, samples, is_cut = self._layers, self.samples, stage.model is not self._module
        if layers:
            stage = replace(stage, classes=layers.classes)
            if is_cut:
                layers.keep(stage.model)
            layers.place(optimizers)
        else:
            materialize(stage.model.parameters())
        allocate_initial_state(optimizers)
        if samples and chunks and is_cut:
            samples.keep(stage, chunks, self.names)
        return replace(stage, chunks=samples.chunks, domain=samples.part, modules=stage.chunks) if samples else stage

    def choose_cut(self, num_chunks: int) -> Sequence[range] | None:
        """As `parallel.cut` says; for "auto", with about the same work in each chunk, estimated without a pass."""
        if num_chunks == 1:
            return None
        blocks, cut = self._blocks, self._settings.cut
        can_all_train = sum(map(bool, blocks.num_weights)) >= num_chunks
        num_weights = blocks.num_weights if can_all_train else blocks.num_all_weights
        starts = cut_evenly(blocks.work, num_weights, num_chunks) if cut == "auto" else cut
        return chunk_ranges(len(blocks.names), starts, num_chunks)

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Uses the module itself, and reduces it and its optimizers to the parameters of this rank."""
        repeat_initial_state(self._optimizers)
        with standing_in(self._module):
            if chunks is None:
                return self._split(self._cut(None), None, self._optimizers)
            from hpctrain.model_parallel.pipeline.torch_stage import LoopStage, keep_own

            stage = self._axes.ranks.each(lambda: self._checked_stage(chunks))
            keep_own(self._optimizers, stage.model)
            split = self._split(stage, chunks, self._optimizers)
            num_stages = self._axes.num_stages
            in_halves = schedule_of(self._settings, num_stages, num_stages).splits_backward
            earlier = {number: self._blocks.parameters_before(blocks.start) for number, blocks in chunks.items()}
            self.stage = LoopStage(self._module, stage, earlier, in_halves=in_halves)
        return split

    def _checked_stage(self, chunks: Mapping[int, range]) -> Stage:
        """Raises ModelError before any rank changes its optimizers."""
        from hpctrain.model_parallel.pipeline.torch_block_trials import check_stage

        stage = self._cut(chunks)
        check_weights(stage, self.names, chunks)
        if self._settings.check:
            with self._as_in_training():
                check_stage(self._blocks, stage, chunks, self._inputs)
        return stage

    def take_over(self) -> SplitLayers | None:
        """From now on the module refuses calls that would give wrong gradients. Returns what ranks have split."""
        if self.stage:
            unkey_dropout(self._module)
            self.stage.take_over()
        if self._layers and self._axes.tensor.size > 1:
            self._layers.take_over([*self.stage.chunks.values()] if self.stage else ())
        if self.samples:
            is_first = self._axes.world is not None and self._axes.world.rank == 0
            self.samples.take_over(warn=self._warn if is_first else None)
        return self.samples or self._layers
