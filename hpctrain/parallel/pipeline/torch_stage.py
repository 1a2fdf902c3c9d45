"""`TorchStage`: the part of a torch module, and of its optimizers, that remains on this rank of a pipeline."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.divisible import Stage
from hpctrain.parallel.pipeline.torch_forward_chunk import ForwardChunk
from hpctrain.parallel.pipeline.torch_weight_gradients import WeightGradients


class TorchStage(torch.nn.Module):
    """The blocks of a model on this rank, under their names in the whole model.

    Attributes:
        chunks: functions that compute each chunk, by its number in the whole model.
        weight_gradients: computes those of its layers.
        needs_inputs: whether each chunk needs the inputs of the whole model in each pass; see `begin`.
    """

    chunks: Mapping[int, torch.nn.Module]
    weight_gradients: WeightGradients

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        # with all their names, of which named_children() returns only one
        for kind in ("_parameters", "_buffers", "_modules"):
            getattr(self, kind).update(getattr(stage.model, kind))
        # not registered, because their modules are already submodules of this one
        object.__setattr__(self, "chunks", stage.chunks)
        self.needs_inputs = any(isinstance(chunk, ForwardChunk) for chunk in stage.chunks.values())
        self._is_closed = False
        self._elsewhere: dict[str, torch.Tensor] = {}  # the state of other stages, in `whole_state`

    def prepare_backward(self, in_halves: bool) -> None:
        """Compute gradients of weights from now on.

        Raises ModelError for a compiled module, if passes are split in halves.
        """
        self.weight_gradients = WeightGradients(self, in_halves)

    def begin(self, chunk: int, inputs: Any) -> None:
        """Set the inputs of the whole module for the next pass of a chunk."""
        its = self.chunks[chunk]
        if isinstance(its, ForwardChunk):
            its.inputs = inputs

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
