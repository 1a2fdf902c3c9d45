"""Sharded weights of a torch module, gathered only while its layers use them (ZeRO stage 3).

    forward    gather bucket 3 | module of 3 | module of 2 ...        backward   gather bucket 0 | module of 0 ...
    background                   gathers 2     gathers 1 ...          background                   gathers 1 ...
                                               bucket 3 freed                                      bucket 0 freed, its
                                                                                                   gradients have left

Between uses a rank only stores its own part. Parameters always remain views of their buckets: only the storage is
freed, so tensors saved by autograd are valid again after the bucket has been gathered. In the forward pass a bucket is
freed when another one is needed and no active module uses it; in the backward pass when all its gradients are there.
While a module computes, the next bucket, as in the previous pass, is gathered in the background.

All ranks must use their modules in the same order, and make every pass, even without samples.

Bytes sent per rank and pass: 2 (p-1)/p of the weights, once for forward and once for backward.

Rajbhandari, Rasley, Ruwase and He, "ZeRO: memory optimizations toward training trillion parameter models", SC 2020,
section 5.3; freed storage as in Zhao et al., "PyTorch FSDP", VLDB 2023, section 4.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.arrays.library import bits_of, library_of, stream_of
from hpctrain.collectives.all_gather import all_gather_steps
from hpctrain.collectives.group import Group
from hpctrain.comm.background import Task
from hpctrain.comm.communicator import Steps
from hpctrain.errors import ModelError
from hpctrain.layout.segments import segments
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace, in_own_storage, take_over_changes
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.replicated import FullyShardedWeights
from hpctrain.parallel.data.weight_sync.torch_absent import AbsentParameter, free, materialize
from hpctrain.parallel.data.weight_sync.weight_sync import WeightsOnDemand
from hpctrain.tracing.torch_pytree import tensors_in


class TorchWeightsOnDemand(FullyShardedWeights):
    """Implements `WeightSync` and `WeightsOnDemand`, with memory that is freed between uses."""

    passes_are_collective = True

    def __init__(self, group: Group, shards: DisjointPartition) -> None:
        super().__init__(group, shards)
        self._channel = group.nodes.channel()
        self._weights: Sequence[torch.Tensor] = []
        self._own: Sequence[torch.Tensor] = []
        self._there: set[int] = set()  # gathered buckets
        self._at_work: Counter[int] = Counter()  # for each bucket, number of modules in their forward pass
        self._waits_for_gradients: set[int] = set()  # buckets still needed in backward
        self._gathered: list[int] = []  # buckets gathered in this pass, in order
        self._expected: list[int] = []  # buckets gathered in the previous pass
        self._coming: tuple[int, Task[np.ndarray]] | None = None
        self._holds_all = False
        self._handles: list[RemovableHandle] = []  # hooks
        self._views: Sequence[
            Sequence[tuple[ParameterPlace, torch.Tensor, str]]
        ] = []  # for each bucket, its named parameters

    @property
    def on_demand(self) -> WeightsOnDemand:
        """This object."""
        return self

    def watch(
        self,
        model: torch.nn.Module,
        places: Sequence[ParameterPlace],
        weights: Sequence[torch.Tensor],
        own: Sequence[torch.Tensor],
    ) -> None:
        """Uses hooks of modules."""
        self._weights, self._own = weights, own
        names = {parameter: name for name, parameter in model.named_parameters()}
        self._views = [
            [(place, place.parameter.data, names[place.parameter]) for place in places if place.bucket == number]
            for number in range(len(weights))
        ]
        self._there = set(range(len(weights)))
        self._free(self._there)
        self._handles += self._hook_modules(model, places)

    def _hook_modules(self, model: torch.nn.Module, places: Sequence[ParameterPlace]) -> list[RemovableHandle]:
        """Add hooks to every module with parameters."""
        buckets_of = {place.parameter: place.bucket for place in places}
        handles = []
        for module in model.modules():
            numbers = {buckets_of[p] for p in module.parameters(recurse=False) if p in buckets_of}
            if numbers:
                handles += _hook(module, self, sorted(numbers, reverse=True))
        return handles

    def enter(self, numbers: Sequence[int]) -> None:
        """The forward pass of a module starts: it needs these buckets."""
        self._at_work.update(numbers)
        self._use(numbers)

    def leave(self, numbers: Sequence[int]) -> None:
        """The forward pass of a module ends."""
        self._at_work.subtract(numbers)

    def enter_backward(self, numbers: Sequence[int]) -> None:
        """The backward pass of a module starts."""
        self._waits_for_gradients.update(numbers)
        self._use(numbers)

    def leave_backward(self, number: int) -> None:
        """All gradients of a bucket are complete."""
        self._waits_for_gradients.discard(number)
        self._at_work.pop(number, None)  # a module that was computed again for them may not finish

    def end_pass(self) -> None:
        """Frees the buckets that are still whole."""
        self._settle()  # weights gathered before a step are outdated after it
        self._waits_for_gradients.clear()
        self._at_work.clear()
        self._free(self._there)
        self._expected, self._gathered = self._gathered, []

    def _use(self, numbers: Sequence[int]) -> None:
        if self._holds_all:
            return
        needed = self._waits_for_gradients | set(+self._at_work)
        self._free(self._there - needed)
        for number in numbers:
            if number not in self._there:
                with self._group.calls.piece("gather of weights"):
                    self._fill(number, self._fetched(number))
                self._gathered.append(number)
        self._look_ahead()

    def _fetched(self, number: int) -> np.ndarray:
        """The whole bucket, gathered now or earlier."""
        if self._coming is not None and self._coming[0] == number:
            (_, gathering), self._coming = self._coming, None
            return gathering.wait()
        self._settle()
        return self._gather(number).wait()

    def _look_ahead(self) -> None:
        """Start to gather the next bucket of the previous pass, as long as both passes use the same order."""
        place = len(self._gathered)
        if self._coming is not None or self._gathered != self._expected[:place] or place >= len(self._expected):
            return
        number = self._expected[place]
        self._coming = number, self._gather(number)

    def _settle(self) -> None:
        """Discard a bucket that was gathered in advance and is not used, because this pass uses another order."""
        if self._coming is not None:
            self._coming[1].wait()
            self._coming = None

    def _gather(self, number: int) -> Task[np.ndarray]:
        """Start to gather a bucket. Only one at a time, because all use one channel."""
        return self._group.worker.start(self._gather_steps(number, stream_of(self._own[number])))

    def _gather_steps(self, number: int, on_stream: Callable[[], AbstractContextManager[Any]]) -> Steps[np.ndarray]:
        """Gather the whole bucket, as bits without arithmetic."""
        weights, own = self._weights[number], self._own[number]
        with on_stream():
            mine = bits_of(own.to(weights.dtype))
            part = library_of(mine).to_host(mine)
        buffer = np.empty(len(weights), part.dtype)
        cuts = self._shards.all_owned(len(weights), weights.itemsize)
        buffer[cuts[self._group.rank]] = part
        numbers = np.full(self._group.size, number)  # the bucket that each rank gathers
        blocks = [[numbers[rank : rank + 1], *segments(buffer[cut])] for rank, cut in enumerate(cuts)]
        yield from all_gather_steps(self._channel, blocks)
        for other in numbers[numbers != number].tolist():
            raise ModelError(
                f'this rank uses the weights "{self._views[number][0][2]}", while another rank uses '
                f'"{self._views[other][0][2]}": with parallel.shard=parameters all ranks must use the same modules '
                "in the same order. If layers are skipped at random, use the same random numbers on all ranks, or "
                "use shard=gradients"
            )
        return buffer

    @torch.no_grad()
    def _fill(self, number: int, buffer: np.ndarray) -> None:
        weights = self._weights[number]
        weights.untyped_storage().resize_(len(weights) * weights.itemsize)
        bits_of(weights).copy_(torch.from_numpy(buffer))
        for place, *_ in self._views[number]:
            materialize(place.parameter)
        self._there.add(number)

    def _free(self, numbers: set[int]) -> None:
        for number in numbers:
            self._weights[number].untyped_storage().resize_(0)
            for place, _, name in self._views[number]:
                free(place.parameter, name)
        self._there = self._there - numbers

    @contextmanager
    def materialized(self) -> Iterator[None]:
        """Context in which all weights are whole, and each rank may compute alone. All ranks.

        If all ranks change them there, each keeps the changes of its own part.
        """
        if self._holds_all:
            yield
            return
        self._settle()
        self._free(self._there)
        self._gathered.clear()
        # In separate memory: if user code creates a NumPy view of them, torch can no longer free the storage.
        whole = [self._whole(number) for number in range(len(self._weights))]
        for weights, views in zip(whole, self._views, strict=True):
            for place, *_ in views:
                place.parameter.data = in_own_storage(weights[place.start : place.stop].view(place.parameter.shape))
                materialize(place.parameter)
        self._holds_all = True
        try:
            yield
        finally:
            self._holds_all = False
            self._at_work.clear()
            self._take_over()
            for place, view, name in chain.from_iterable(self._views):
                place.parameter.data = view
                free(place.parameter, name)

    def unwatch(self) -> None:
        """Removes the hooks, and restores the class of the parameters."""
        self._settle()
        for handle in self._handles:
            handle.remove()
        for place, *_ in chain.from_iterable(self._views):
            if isinstance(place.parameter, AbsentParameter):
                materialize(place.parameter)

    def _take_over(self) -> None:
        for number, (weights, own) in enumerate(zip(self._weights, self._own, strict=True)):
            cut = self._shards.all_owned(len(weights), weights.itemsize)[self._group.rank]
            for place, *_ in self._views[number]:
                start, stop = max(place.start, cut.start), min(place.stop, cut.stop)
                if start < stop:
                    shown = place.parameter.data.reshape(-1)[start - place.start : stop - place.start]
                    take_over_changes(own[start - cut.start : stop - cut.start], shown)

    def _whole(self, number: int) -> torch.Tensor:
        like, buffer = self._weights[number], self._gather(number).wait()
        return torch.from_numpy(buffer).view(like.dtype).to(like.device)


class TorchWeightsForStep(TorchWeightsOnDemand):
    """The same for a pipeline stage, whose weights are complete during a step.

        gather all buckets | micro-batches, forward and backward | free them | the optimizer updates this rank's part

    A stage uses its weights for each micro-batch. They are only gathered once per step, (p-1)/p of the weights for p
    replicas, but the whole stage needs memory until the last pass.
    """

    passes_are_collective = False

    def _hook_modules(self, model: torch.nn.Module, places: Sequence[ParameterPlace]) -> list[RemovableHandle]:
        """Does nothing: modules need no hooks."""
        return []

    def leave_backward(self, number: int) -> None:
        """Does nothing: other micro-batches need them."""

    def end_pass(self) -> None:
        """Does nothing: other micro-batches need them."""

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """One bucket is unpacked while the next one is received."""
        if self._holds_all:
            yield
            return
        with self._group.calls.piece("gather of a stage's weights"):
            coming = self._gather(0)
            for number in range(len(self._weights)):
                buffer = coming.wait()
                if number + 1 < len(self._weights):
                    coming = self._gather(number + 1)
                self._fill(number, buffer)
        try:
            yield
        finally:
            self._free(self._there)


def _hook(module: torch.nn.Module, sync: TorchWeightsOnDemand, numbers: Sequence[int]) -> list[RemovableHandle]:
    def before_forward(*_: Any) -> None:
        sync.enter(numbers)

    def before_backward(_: torch.Tensor) -> None:
        sync.enter_backward(numbers)

    def after_forward(_: torch.nn.Module, inputs: Any, outputs: Any) -> None:
        sync.leave(numbers)
        for tensor in tensors_in(outputs):
            if tensor.requires_grad:
                tensor.register_hook(before_backward)  # type: ignore[no-untyped-call]

    return [module.register_forward_pre_hook(before_forward), module.register_forward_hook(after_forward)]
