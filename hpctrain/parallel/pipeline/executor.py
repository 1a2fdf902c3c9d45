"""Executor of a schedule: computes the micro-batches of a step, with a method for each kind of instruction.

With one stage this is gradient accumulation; `gradient_sync/gradient_sync.py` contains the sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import chain
from typing import Any, Protocol

from hpctrain.errors import HpctrainError
from hpctrain.parallel.pipeline.messages import Arrival
from hpctrain.parallel.plan import Plan
from hpctrain.schedules.instructions import (
    Activation,
    Backward,
    BackwardInput,
    BackwardWeight,
    Data,
    Forward,
    Gradient,
    Instruction,
    Receive,
    Reduce,
    Send,
)


class Chunks(Protocol):
    """The chunks of a model that this rank computes, numbered as in the whole model; see `Engine`."""

    def forward(self, batch: Any, chunk: int = 0, inputs: Any = None) -> Any:
        """One forward pass of a chunk; the next chunk takes its `outputs`: (n, ...) for n samples, at least one.

        `inputs` are the outputs of the previous chunk; None for the first one, which takes those of the batch.
        """

    def unobserved(self) -> AbstractContextManager[object]:
        """Context in which passes do not change running statistics, because their samples are placeholders."""

    def loss(self, its: Any) -> Sequence[Any]:
        """Compute the loss from the outputs of the last chunk: the sum of each metric over the samples."""

    def backward(self, its: Any, gradient: Any, is_last: bool) -> Any:
        """Add to the gradients of the weights; returns that of the inputs, None for the first chunk.

        `gradient` is that of the outputs; for the last chunk the scale of the summed loss, a number. The gradients are
        not read before the pass that `is_last`.
        """

    def backward_input(self, its: Any, gradient: Any) -> Any:
        """The first half of `backward`: returns the same, but computes no gradient of a weight."""

    def backward_weight(self, its: Any, is_last: bool) -> None:
        """The second half."""

    def empty(self, shape: tuple[int, ...], dtype: str) -> Any:
        """A new array of the model's library, on its device."""


class MicroBatches:
    """The micro-batches of this rank in one step.

    Attributes:
        metrics: for each micro-batch whose loss is computed here, by number, the sum of each metric over its samples,
            and the number of samples.
    """

    def __init__(
        self,
        model: Chunks,
        plan: Plan,
        batches: Sequence[Any],
        scale: float = 1.0,
        reduce: Callable[[int], None] = lambda chunk: None,
    ) -> None:
        """`batches` are the micro-batches by number. Ranks may skip passes of empty ones.

        Summed losses are multiplied by `scale` before backward. `reduce` is called with the number of each chunk whose
        gradients are complete.
        """
        self._model = model
        self._batches = batches
        self._last = plan.placement.num_chunks - 1
        self._scale = scale
        self._messages = plan.messages
        self._gathered = plan.weight_sync.gathered
        self._reduce = reduce
        self._passes_left = plan.num_passes
        self._must_pass = plan.passes_are_collective
        self._passes: dict[tuple[int, int], Any] = {}  # passes in progress, by chunk and micro-batch
        self._arrays: dict[Data, Any] = {}  # arrays computed here and not used yet
        self._arrivals: dict[Data, Arrival] = {}
        self._left: Iterator[Instruction] = iter(())  # instructions that an exception has prevented
        self.metrics: dict[int, tuple[Sequence[Any], int]] = {}

    def run(self, schedule: Iterable[Instruction]) -> None:
        """Execute the instructions of the schedule, each before the next is taken, so it can time them. All ranks."""
        methods: Mapping[type[Any], Callable[[Any], None]] = {
            Forward: self._forward,
            Backward: self._backward,
            BackwardInput: self._backward_input,
            BackwardWeight: self._backward_weight,
            Reduce: lambda its: self._reduce(its.chunk),
            Send: self._send,
            Receive: self._receive,
        }
        self._left = iter(schedule)
        with self._gathered():
            for its in self._left:
                try:
                    methods[type(its)](its)
                except BaseException:
                    if not isinstance(its, Reduce):  # which raises on all ranks that average
                        self._left = chain([its], self._left)
                    raise
        self._messages.finish()

    def cancel(self) -> None:
        """After `run` has raised an exception on this rank: end the waits of other stages and replicas for it.

        Those stages get CommunicationError, and must call this too.
        """
        for its in self._left:
            if isinstance(its, Send) and len(self._batches[its.data.micro_batch]):
                self._messages.cancel(its.data, its.peer)
            elif isinstance(its, Reduce):
                with suppress(HpctrainError):  # another rank has raised one as well
                    self._reduce(its.chunk)

    def _forward(self, its: Forward) -> None:
        batch = self._batches[its.micro_batch]
        if not len(batch) and not self._must_pass:
            return
        inputs = self._take(Activation(its.chunk - 1, its.micro_batch)) if its.chunk else None
        with self._seen(its):
            done = self._model.forward(batch if len(batch) else batch.stand_in(), its.chunk, inputs)
        self._passes[its.chunk, its.micro_batch] = done
        if its.chunk < self._last:
            self._arrays[Activation(its.chunk, its.micro_batch)] = done.outputs
        else:
            sums = self._model.loss(done)
            if len(batch):
                self.metrics[its.micro_batch] = sums, len(batch)

    def _seen(self, its: Forward | Backward | BackwardInput) -> AbstractContextManager[object]:
        """Sets the samples of a pass for dropout, also for a pass that computes activations again."""
        return nullcontext() if len(self._batches[its.micro_batch]) else self._model.unobserved()

    def _backward(self, its: Backward) -> None:
        if done := self._passes.pop((its.chunk, its.micro_batch), None):
            with self._seen(its):
                gradient = self._model.backward(done, self._gradient(its), self._is_last())
            self._give_back(its, gradient)

    def _backward_input(self, its: BackwardInput) -> None:
        if done := self._passes.get((its.chunk, its.micro_batch)):
            with self._seen(its):
                gradient = self._model.backward_input(done, self._gradient(its))
            self._give_back(its, gradient)

    def _backward_weight(self, its: BackwardWeight) -> None:
        if done := self._passes.pop((its.chunk, its.micro_batch), None):
            self._model.backward_weight(done, self._is_last())

    def _is_last(self) -> bool:
        """Whether this is the last pass that changes gradients."""
        self._passes_left -= 1
        return not self._passes_left

    def _gradient(self, its: Backward | BackwardInput) -> Any:
        """With respect to the output of the chunk; 0 for a placeholder."""
        if its.chunk < self._last:
            return self._take(Gradient(its.chunk, its.micro_batch))
        return self._scale if len(self._batches[its.micro_batch]) else 0.0

    def _give_back(self, its: Backward | BackwardInput, gradient: Any) -> None:
        if its.chunk:
            self._arrays[Gradient(its.chunk - 1, its.micro_batch)] = gradient

    def _take(self, data: Data) -> Any:
        """The output of another chunk, on this or another stage; waits for it."""
        return self._arrivals.pop(data).wait() if data in self._arrivals else self._arrays.pop(data)

    def _send(self, its: Send) -> None:
        if num_samples := len(self._batches[its.data.micro_batch]):
            self._messages.send(its.data, self._arrays.pop(its.data), num_samples, its.peer)

    def _receive(self, its: Receive) -> None:
        if num_samples := len(self._batches[its.data.micro_batch]):
            self._arrivals[its.data] = self._messages.receive(its.data, num_samples, its.peer, self._model.empty)
