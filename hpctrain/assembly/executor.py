"""Executor of a schedule: computes the micro-batches of a step, with a method for each kind of instruction.

With one stage this is gradient accumulation; `data/gradient_sync/gradient_sync.py` contains the sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import chain
from typing import Any, Protocol

from hpctrain.data.batch import Batch
from hpctrain.errors import HpctrainError
from hpctrain.layout.schedules.instructions import (
    Activation,
    Backward,
    BackwardInput,
    BackwardWeight,
    Data,
    Exchange,
    Forward,
    Gradient,
    Instruction,
    Receive,
    Reduce,
    Send,
)
from hpctrain.parallel.messages.payload import Arrival, NoGradient
from hpctrain.parallel.plan import Plan


class Pass(Protocol):
    """One forward pass of a chunk, with everything that its loss and backward pass need. Several may be in progress."""

    @property
    def outputs(self) -> Any:
        """The input of the next chunk, until `loss` is called: an array of the model's library, on its device."""


class Chunks(Protocol):
    """Forward pass, loss and backward pass of the chunks of a model that this rank computes.

    Chunks are consecutive blocks, numbered from 0 in the whole model. Without a cut everything is chunk 0.
    """

    metrics: Sequence[str]
    """Names of the sums that `loss` returns, "loss" first."""

    joins_samples: bool
    """Whether activations have one row, with all samples end to end."""

    def forward(self, batch: Batch, chunk: int = 0, inputs: Any = None) -> Pass:
        """Compute the outputs of a chunk for a micro-batch with at least one sample.

        Args:
            batch: the micro-batch; chunk 0 takes its inputs.
            chunk: number of the chunk.
            inputs: for any other chunk, the outputs of the previous one. They must not change until both halves of the
                backward pass are done.
        """

    def unobserved(self) -> AbstractContextManager[object]:
        """Context in which passes do not change running statistics, because their samples are placeholders."""

    def loss(self, forward_pass: Any) -> Sequence[Any]:
        """Compute the loss from the outputs of the last chunk.

        Returns for each of `metrics` the sum over samples: a number, or an array with one element on the device, which
        may still be computing, so `float()` waits for it.
        """

    def backward(self, forward_pass: Any, gradient: Any, is_last: bool = True) -> Any:
        """Add to the gradients of the weights. Once for each pass, in any order.

        Args:
            forward_pass: the result of `forward`.
            gradient: of the loss with respect to the outputs, an array like them; after `loss` a number, which scales
                the summed loss. None if the next chunk has returned a `NoGradient`.
            is_last: whether gradients are used after this pass, and not only added to.

        Returns:
            The gradient with respect to the inputs, an array like them (0 if those are not real numbers); None for
            chunk 0. In a user's loop, a `NoGradient` if the loss does not depend on them.
        """

    def backward_input(self, forward_pass: Any, gradient: Any) -> Any:
        """The first half of `backward`, with the same arguments and result, but without gradients of weights.

        An array `gradient` must not change until `backward_weight` is done.
        """

    def backward_weight(self, forward_pass: Any, is_last: bool = True) -> None:
        """The second half, which counts as the backward pass. Once for each pass, in any order."""

    def empty(self, shape: tuple[int, ...], dtype: str) -> Any:
        """A new array of the model's library, on its device."""


class Executor:
    """Computes the micro-batches of this rank in one step.

    Attributes:
        metrics: for each micro-batch whose loss is computed here, by number, the sum of each metric over its samples.
        on_outputs: is called with each pass of the last chunk that has samples, before its loss.
        computes_loss: False for passes that end with the outputs.
    """

    on_outputs: Callable[[Any], None] | None = None
    computes_loss = True

    def __init__(self, model: Chunks, plan: Plan, batches: Sequence[Batch], scale: float) -> None:
        """`batches` are the micro-batches by number. Ranks may skip passes of empty ones.

        Summed losses are multiplied by `scale` before backward.
        """
        self._model = model
        self._batches = batches
        self._lengths = [len(batch) for batch in batches]
        if model.joins_samples:
            self._lengths = [min(length, 1) for length in self._lengths]
        self._last = plan.placement.num_chunks - 1
        self._scale = scale
        self._plan = plan
        self._gathered = plan.weight_sync.gathered
        self._passes_left = plan.num_passes
        self._must_pass = plan.passes_are_collective
        self._passes: dict[tuple[int, int], Pass] = {}  # passes in progress, by chunk and micro-batch
        self._arrays: dict[Data, Any] = {}  # arrays computed here and not used yet
        self._arrivals: dict[Data, Arrival] = {}
        self._left: Iterator[Instruction] = iter(())  # instructions that an exception has prevented
        self.metrics: dict[int, Sequence[Any]] = {}

    def run(
        self,
        schedule: Iterable[Instruction],
        reduce: Callable[[int], None] = lambda chunk: None,
        backward_pass: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Execute the instructions of the schedule, each before the next is taken, so it can time them. All ranks.

        `reduce` is called with the number of each chunk whose gradients are complete. `backward_pass` returns the
        context of each pass that adds to the gradients of weights.
        """
        self._reduce, self._backward_pass = reduce, backward_pass
        methods: Mapping[type[Any], Callable[[Any], None]] = {
            Forward: self._forward,
            Backward: self._backward,
            BackwardInput: self._backward_input,
            BackwardWeight: self._backward_weight,
            Reduce: lambda instruction: reduce(instruction.chunk),
            Send: self._send,
            Receive: self._receive,
            Exchange: self._exchange,
        }
        self._left = iter(schedule)
        messages = self._plan.messages
        with self._gathered():
            if messages:
                messages.start(self._model.empty)
            for instruction in self._left:
                try:
                    methods[type(instruction)](instruction)
                except BaseException:
                    if not isinstance(instruction, Reduce):  # which raises on all ranks that average
                        self._left = chain([instruction], self._left)
                    raise
            if messages:
                messages.finish()  # the last stage may still ask for weights

    def cancel(self) -> None:
        """After `run` has raised an exception on this rank: end the waits of other stages and replicas for it.

        Those stages get CommunicationError, and must call this too.
        """
        if self._plan.stage_messages.on_device:
            self._plan.stage_messages.on_device.cancel()
        for instruction in self._left:
            if isinstance(instruction, Send) and self._lengths[instruction.data.micro_batch]:
                self._plan.stage_messages.cancel(instruction.data, instruction.peer)
            elif isinstance(instruction, Reduce):
                with suppress(HpctrainError):  # another rank has raised one as well
                    self._reduce(instruction.chunk)

    def _forward(self, instruction: Forward) -> None:
        batch, has_samples = self._batches[instruction.micro_batch], self._lengths[instruction.micro_batch] > 0
        if not has_samples and not self._must_pass:
            return
        inputs = self._take(Activation(instruction.chunk - 1, instruction.micro_batch)) if instruction.chunk else None
        with self._seen(instruction):
            forward_pass = self._model.forward(batch if has_samples else batch.placeholder(), instruction.chunk, inputs)
        self._passes[instruction.chunk, instruction.micro_batch] = forward_pass
        if instruction.chunk < self._last:
            self._arrays[Activation(instruction.chunk, instruction.micro_batch)] = forward_pass.outputs
            return
        if self.on_outputs and has_samples:
            self.on_outputs(forward_pass)
        if self.computes_loss:
            sums = self._model.loss(forward_pass)
            if has_samples:
                self.metrics[instruction.micro_batch] = sums

    def _seen(self, instruction: Forward | Backward | BackwardInput) -> AbstractContextManager[object]:
        """Hides a placeholder from running statistics, also in a backward pass that computes activations again."""
        return nullcontext() if self._lengths[instruction.micro_batch] else self._model.unobserved()

    def _backward(self, instruction: Backward) -> None:
        if forward_pass := self._passes.pop((instruction.chunk, instruction.micro_batch), None):
            of_outputs = self._gradient(instruction)
            with self._seen(instruction), self._backward_pass():
                gradient = self._model.backward(forward_pass, of_outputs, self._is_last())
            self._give_back(instruction, gradient)

    def _backward_input(self, instruction: BackwardInput) -> None:
        if forward_pass := self._passes.get((instruction.chunk, instruction.micro_batch)):
            with self._seen(instruction):
                gradient = self._model.backward_input(forward_pass, self._gradient(instruction))
            self._give_back(instruction, gradient)

    def _backward_weight(self, instruction: BackwardWeight) -> None:
        if forward_pass := self._passes.pop((instruction.chunk, instruction.micro_batch), None):
            with self._backward_pass():
                self._model.backward_weight(forward_pass, self._is_last())

    def _is_last(self) -> bool:
        """Whether this is the last pass that changes gradients."""
        self._passes_left -= 1
        return not self._passes_left

    def _gradient(self, instruction: Backward | BackwardInput) -> Any:
        """With respect to the output of the chunk; 0 for a placeholder."""
        if instruction.chunk < self._last:
            return self._take(Gradient(instruction.chunk, instruction.micro_batch))
        return self._scale if self._lengths[instruction.micro_batch] else 0.0

    def _give_back(self, instruction: Backward | BackwardInput, gradient: Any) -> None:
        if instruction.chunk:
            self._arrays[Gradient(instruction.chunk - 1, instruction.micro_batch)] = gradient

    def _take(self, data: Data) -> Any:
        """The output of another chunk, on this or another stage; waits for it."""
        array = self._arrivals.pop(data).wait() if data in self._arrivals else self._arrays.pop(data)
        return None if isinstance(array, NoGradient) else array

    def _exchange(self, instruction: Exchange) -> None:
        sent, received = (
            data if data and self._lengths[data.micro_batch] else None
            for data in (instruction.sent, instruction.received)
        )
        if sent or received:
            array, num_samples = (self._arrays.pop(sent), self._lengths[sent.micro_batch]) if sent else (None, 0)
            arrival = self._plan.stage_messages.exchange(instruction, array, num_samples, self._model.empty)
            if received:
                self._arrivals[received] = arrival

    def _send(self, instruction: Send) -> None:
        if num_samples := self._lengths[instruction.data.micro_batch]:
            self._plan.stage_messages.send(
                instruction.data, self._arrays.pop(instruction.data), num_samples, instruction.peer
            )

    def _receive(self, instruction: Receive) -> None:
        if num_samples := self._lengths[instruction.data.micro_batch]:
            self._arrivals[instruction.data] = self._plan.stage_messages.receive(
                instruction.data, num_samples, instruction.peer, self._model.empty
            )
