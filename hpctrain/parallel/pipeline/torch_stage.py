"""`TorchStage`: the part of a torch module, and of its optimizers, that remains on this rank of a pipeline."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal, NoReturn

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.nn.blocks import check_trained
from hpctrain.nn.torch_dropout import replace_dropout
from hpctrain.parallel.pipeline.torch_blocks import ModuleBlocks
from hpctrain.parallel.pipeline.torch_forward_blocks import ForwardBlocks
from hpctrain.parallel.pipeline.torch_forward_chunk import ForwardChunk
from hpctrain.parallel.pipeline.torch_stage_checks import refuse_mixing
from hpctrain.parallel.pipeline.torch_weight_gradients import WeightGradients
from hpctrain.schedules.cut import chunk_ranges, cut_evenly
from hpctrain.schedules.schedule import Schedule
from hpctrain.tracing.torch_pytree import tensors_in


class TorchStage(torch.nn.Module):
    """The blocks of a model on this rank, under their names in the whole model.

    Attributes:
        chunks: functions that compute each chunk, by its number in the whole model.
        weight_gradients: computes those of its layers.
        first_blocks: the name of the first block of each chunk of the whole model.
        needs_inputs: whether each chunk needs the inputs of the whole model in each pass; see `begin`.
    """

    chunks: Mapping[int, torch.nn.Module]
    weight_gradients: WeightGradients

    def __init__(
        self,
        module: torch.nn.Module,
        schedule: Schedule,
        cut: Literal["auto"] | list[int],
        number: int,
        seed: int,
        example_inputs: Any = (),
    ) -> None:
        """The stage with this number in `schedule`. Dropout drops the same activations for any mesh.

        `cut` is the setting `parallel.cut`. With `example_inputs`, the module need not list its blocks; if it does, the
        result of its blocks is compared with that of `forward`. Weights without memory remain so.

        Raises ModelError for a module that cannot be cut, and for a stage without trained parameters; SettingsError if
        `cut` does not fit the module.
        """
        super().__init__()
        replace_dropout(module, seed)
        lists_blocks = hasattr(module, "pipeline_blocks") or type(module).forward is torch.nn.Sequential.forward
        if not lists_blocks and not len(example_inputs):
            raise ModelError(
                f"a {type(module).__name__} does not define where it can be cut into stages: pass example inputs, "
                "distribute(..., example_inputs=(inputs[:2],)), or add a method such as def pipeline_blocks(self): "
                "return [self.embedding, *self.layers, self.head]"
            )
        blocks = ModuleBlocks(module) if lists_blocks else ForwardBlocks(module, example_inputs)
        given = [*tensors_in(example_inputs)]
        if lists_blocks and len(given) == 1:
            blocks.check(given[0], same_bits=False)
        placement = schedule.placement
        if cut == "auto":
            cut = cut_evenly(blocks.work, blocks.num_weights, placement.num_chunks)
        ranges = chunk_ranges(len(blocks.names), cut, placement.num_chunks)
        own = placement.chunks_of(number)
        chunks = {chunk: ranges[chunk] for chunk in own}
        stage = blocks.cut(chunks)
        check_trained(stage, blocks, chunks)
        if isinstance(blocks, ForwardBlocks):
            blocks.try_out(stage.chunks, ranges)
        elif not given:
            for its in stage.chunks.values():
                refuse_mixing(its, type(module).__name__)
        # with all their names, of which named_children() returns only one
        for kind in ("_parameters", "_buffers", "_modules"):
            getattr(self, kind).update(getattr(stage.model, kind))
        # not registered, because their modules are already submodules of this one
        object.__setattr__(self, "chunks", stage.chunks)
        self._blocks = blocks
        self.first_blocks = [blocks.names[numbers.start] for numbers in ranges]
        self.needs_inputs = isinstance(blocks, ForwardBlocks)
        self._splits_backward = schedule.splits_backward
        self._is_closed = False
        self._elsewhere: dict[str, torch.Tensor] = {}  # the state of other stages, in `whole_state`

    def prepare_backward(self) -> None:
        """Compute gradients of weights from now on.

        Raises ModelError for a compiled module, if passes are split in halves.
        """
        self.weight_gradients = WeightGradients(self, in_halves=self._splits_backward)

    def begin(self, chunk: int, inputs: Any) -> None:
        """Set the inputs of the whole module for the next pass of a chunk."""
        its = self.chunks[chunk]
        if isinstance(its, ForwardChunk):
            its.inputs = inputs

    def free_others(self) -> None:
        """Free the parts of the module that other stages have."""
        if isinstance(self._blocks, ForwardBlocks):
            self._blocks.keep(self.parameters())
        del self._blocks

    @contextmanager
    def whole_state(self, group: Group) -> Iterator[None]:
        """Context in which `state_dict()` on the first rank is that of the whole model. All ranks of the group."""
        own = self.state_dict()
        first: dict[object, str] = {}  # layers may share tensors
        kinds = {}
        for name, its in own.items():
            kind = its.shape, its.dtype
            kinds[name] = first.setdefault((its.data_ptr(), its.stride(), *kind), name), *kind
        every = group.comm.gather_objects(kinds)
        found, known = dict[str, torch.Tensor](), {*every[0]}
        for rank, held in enumerate(every):
            for name, (same, shape, dtype) in held.items():
                if name in known:
                    continue
                if same not in known and group.rank == rank:
                    group.send(own[name], 0)
                if group.rank == 0:
                    shared = found.get(same, own.get(same))
                    its = next(self.parameters()).new_empty(shape, dtype=dtype)
                    found[name] = group.recv(its, rank) if shared is None else shared
                known.add(name)
        self._elsewhere = found
        try:
            yield
        finally:
            self._elsewhere = {}

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """The weights and buffers of this rank, under their names in the whole model."""
        found = super().state_dict(*args, **kwargs)
        found.update(self._elsewhere)
        return found

    def close(self) -> None:
        """Make the layers ordinary ones again. They remain a part of the model."""
        self._is_closed = True
        self.weight_gradients.close()

    def forward(self, *_: Any) -> NoReturn:
        """Raises ModelError, because no rank has the whole model."""
        raise ModelError(
            "the model was cut into stages, and after close() each rank still only has its own: to get the "
            "whole model, create it again, and load the state_dict() of every stage with load_state_dict(..., "
            "strict=False)"
            if self._is_closed
            else "the stages of the model are on several ranks: call hpctrain.forward_backward(model, loss_fn, "
            "inputs, targets) instead of forward, loss and backward"
        )


def keep_own(optimizers: Sequence[torch.optim.Optimizer], stage: TorchStage) -> None:
    """Reduce optimizers of a whole model to the parameters on this rank."""
    own = set(stage.parameters())
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            group["params"] = [parameter for parameter in group["params"] if parameter in own]
        for parameter in [its for its in optimizer.state if its not in own]:
            del optimizer.state[parameter]
