"""The optimizer of a server: the same as that of the job, for the part of the weights that the server holds.

It computes where the shard is: on the device of the model if that has a transport, otherwise in host memory. The update
of an element may only depend on its own gradient and state, because a part may begin anywhere.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from math import prod
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from hpctrain.arrays.library import on_host
from hpctrain.errors import ModelError
from hpctrain.nn_adapter.nn_state import NnOptimizerState
from hpctrain.optim.optimizer import Optimizer
from hpctrain.optim.options import option_groups
from hpctrain.parallel.data.route import restore
from hpctrain.parallel.memory import StateMemory
from hpctrain.parallel.state import Segment, StateSource
from hpctrain.parallel.trainable import Bucket
from hpctrain.strategies.parameter_server.shards import ServerShard, joined

if TYPE_CHECKING:
    import torch


class ShardOptimizer(Protocol):
    """Updates the weights of a server with their gradients, in place."""

    def rates_and_marks(self) -> np.ndarray:
        """The inputs of a step besides gradients, from the model and the optimizer of this rank, 1-D float64.

        They are the learning rate of each group of parameters, and for each parameter 1 if it has a gradient, else 0.
        """

    def begin(self) -> None:
        """Called just before a step: take over the state of the job's optimizer, which then has none."""

    def step(self, rates_and_marks: Sequence[float]) -> None:
        """One step with the result of `rates_and_marks` on some rank.

        All other options are the current ones of the job's optimizer on this rank.
        """

    def state(self) -> Iterator[Segment]:
        """The state on this server, with the names that it would have in the job's optimizer."""

    def load(self, source: StateSource) -> None:
        """Load this server's part of `source`."""


def shard_optimizer(optimizer: Any, buckets: Sequence[Bucket], shard: ServerShard) -> ShardOptimizer:
    """An optimizer that updates `shard` as `optimizer` would, if that updates each element independently."""
    kind = NnShardOptimizer if isinstance(optimizer, Optimizer) else TorchShardOptimizer
    return kind(optimizer, buckets, shard)


class NnShardOptimizer:
    """Implements `ShardOptimizer` for an optimizer of `hpctrain.optim`, whose parameters all have a gradient."""

    def __init__(self, optimizer: Optimizer, buckets: Sequence[Bucket], shard: ServerShard) -> None:
        self._original = optimizer
        parameters = [*shard.parameters(buckets)]
        self._has_any = bool(parameters)
        self._twin = optimizer.over([(its.name, its) for its in parameters])
        self._state = NnOptimizerState(
            self._twin, {its.name: its.shape for its in parameters}, {its.name: its.elements for its in parameters}
        )
        if optimizer.num_steps:  # its existing state
            self._twin.num_steps = optimizer.num_steps
            before, own = optimizer.state_dict(), self._twin.state_dict()
            for its in parameters:
                for key in (f"{its.name}.{kind}" for kind in optimizer.slots):
                    flat = on_host(before[key]).reshape(-1)
                    restore(joined(flat, its.elements), own[key])
        for key in optimizer.state_dict().keys() - {"step"}:
            optimizer.move_state(key, lambda array: array.reshape(-1)[:0].copy())

    def rates_and_marks(self) -> np.ndarray:
        """One learning rate: all parameters have a gradient."""
        return np.array([self._original.lr], np.float64)

    def begin(self) -> None:
        """Does nothing: the state was taken over at the start, because such an optimizer creates it immediately."""

    def step(self, rates_and_marks: Sequence[float]) -> None:
        """Uses one learning rate for all parameters."""
        (options,) = option_groups(self._original)
        vars(self._twin).update(options, lr=rates_and_marks[0])
        self._twin.step()

    def state(self) -> Iterator[Segment]:
        """For each parameter the elements on this server."""
        return self._state.segments() if self._has_any else iter(())

    def load(self, source: StateSource) -> None:
        """Each server reads its parts."""
        if "optimizer/step" in source.arrays:
            self._state.load(source)
            self._original.num_steps = self._twin.num_steps


class TorchShardOptimizer:
    """Implements `ShardOptimizer` with a copy of the job's optimizer for the weights of the server."""

    def __init__(self, optimizer: torch.optim.Optimizer, buckets: Sequence[Bucket], shard: ServerShard) -> None:
        from hpctrain.parallel.adapters.torch_parameters import (
            OwnedPart,
            ParameterPlace,
            channels_last_order,
            cut_pieces,
        )
        from hpctrain.parallel.adapters.torch_piece_step import PieceStep

        self._original = optimizer
        self._groups = [[*group["params"]] for group in optimizer.param_groups]
        self._twin = copy.copy(optimizer)
        self._twin.state = defaultdict(dict)
        self._twin.param_groups = [{**group} for group in optimizer.param_groups]
        weights = [*map(_as_tensor, shard.weights)]
        self._gradients = [*map(_as_tensor, shard.gradients)]
        at_address = {its.data_ptr(): its for its in chain(*self._groups) if its.numel()}
        self._names, places, pieces = list[str](), [], []
        for its in shard.parameters(buckets):
            parameter = at_address.get(buckets[its.bucket].weights[its.first :].data_ptr())
            if parameter is not None:  # otherwise no step changes it
                self._names.append(its.name)
                stop, order = its.first + prod(its.shape), channels_last_order(parameter)
                places.append(ParameterPlace(parameter, its.bucket, its.first, stop, order))
                pieces.append(cut_pieces(weights[its.bucket], its.start, its.elements))
        self._places = places
        self._held = {place.parameter for place in places}
        self._marked: set[torch.Tensor] = set()  # parameters with a gradient in the current step
        memory = StateMemory.of_rank([slice(0, len(its)) for its in weights])
        parts = [OwnedPart(its, 0) for its in weights]
        self._step = PieceStep(self._twin, places, pieces, parts, weights, self._are_marked, memory, None)

    def _are_marked(self, parameters: Iterable[torch.Tensor]) -> list[bool]:
        return [parameter in self._marked for parameter in parameters]

    def rates_and_marks(self) -> np.ndarray:
        """Raises ModelError if the optimizer has other groups than the servers."""
        groups = self._original.param_groups
        if [[*map(id, group["params"])] for group in groups] != [[*map(id, parameters)] for parameters in self._groups]:
            raise ModelError(
                "the parameter groups of the optimizer have changed since distribute(), which parameter servers do "
                "not support: add all groups before. To train some parameters only later, freeze them with "
                "requires_grad_(False) after distribute(); or use another strategy, such as all_reduce"
            )
        marks = [parameter.grad is not None for parameter in chain(*self._groups)]
        return np.array([*(float(group["lr"]) for group in groups), *marks], np.float64)

    def begin(self) -> None:
        """The job's optimizer may already have state: Adagrad creates it immediately, or a checkpoint was loaded."""
        state = {its: self._original.state.pop(its, {}) for its in chain(*self._groups)}
        if any(state.values()):
            self._twin.state.update({its: values for its, values in state.items() if its in self._held})
            self._step.take_over()

    def step(self, rates_and_marks: Sequence[float]) -> None:
        """Parameters without a gradient do not change."""
        for number, group in enumerate(self._twin.param_groups):
            own = {"params": group["params"], "lr": rates_and_marks[number]}
            if not any(gradient.is_cuda for gradient in self._gradients):
                own["capturable"] = False  # which is only for GPUs
            group.update({**self._original.param_groups[number], **own})
        marks = zip(chain(*self._groups), rates_and_marks[len(self._groups) :], strict=True)
        self._marked = {parameter for parameter, mark in marks if mark and parameter in self._held}
        self._step.begin(self._gradients, False)
        self._twin.step()
        self._step.end(False)

    def state(self) -> Iterator[Segment]:
        """For each parameter the elements on this server."""
        from hpctrain.parallel.adapters.torch_piece_step import state_segment

        self.begin()
        for (index, kind), shape, start, values in self._step.state():
            yield state_segment(f"optimizer/{self._names[index]}/{kind}", shape, start, values, self._places[index])

    def load(self, source: StateSource) -> None:
        """Each server reads its parts."""
        from hpctrain.parallel.adapters.torch_piece_step import find_state

        self._step.load(source, find_state(source, self._names))


def _as_tensor(buffer: Any) -> torch.Tensor:
    import torch

    return torch.from_numpy(buffer) if isinstance(buffer, np.ndarray) else buffer
