"""Executor of a schedule: computes the micro-batches of a step, with a method for each kind of instruction.

With one stage this is gradient accumulation; `data/gradient_sync/gradient_sync.py` contains the sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import chain
from typing import Any

from hpctrain.assembly.chunks import Chunks, Pass
from hpctrain.base.composing import unless_idle, within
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


class Executor:
    """Computes the micro-batches of this rank, step after step.

    Attributes:
        metrics: for each micro-batch whose loss is computed here, by number, the sum of each metric over its samples.
        on_outputs: is called with each pass of the last chunk that has samples, before its loss.
        computes_loss: False for passes that end with the outputs.
        reduce: is called with the number of each chunk whose gradients are complete.
        backward_pass: if it is set, it returns the context of each pass that adds to the gradients of weights.
    """

    on_outputs: Callable[[Any], None] | None = None
    computes_loss = True
    reduce: Callable[[int], None]
    backward_pass: Callable[[], AbstractContextManager[object]] | None = None

    def __init__(self, model: Chunks, plan: Plan) -> None:
        self._model, self._plan = model, plan
        self._last = plan.placement.num_chunks - 1
        self._must_pass = plan.passes_are_collective
        # No bound method: a cycle would keep the last activations until Python collects garbage.
        self._execute = Executor._with_messages if plan.messages else Executor._in_order
        if gathered := unless_idle(plan.weight_sync.gathered):
            self._execute = within(gathered, self._execute)

    def begin(self, batches: Sequence[Batch], lengths: Sequence[int], scale: float, num_passes: int) -> None:
        """`batches` are the micro-batches by number, of these `lengths`. Ranks may skip passes of empty ones.

        Summed losses are multiplied by `scale` before backward. `num_passes`: of backward passes.
        """
        self._batches, self._scale, self._passes_left = batches, scale, num_passes
        self._lengths = [min(length, 1) for length in lengths] if self._model.joins_samples else lengths
        self._passes: dict[tuple[int, int], Pass] = {}  # passes in progress, by chunk and micro-batch
        self._arrays: dict[Data, Any] = {}  # arrays computed here and not used yet
        self._arrivals: dict[Data, Arrival] = {}
        self._left: Iterator[Instruction] = iter(())  # instructions that an exception has prevented
        self.metrics: dict[int, Sequence[Any]] = {}

    def run(self, schedule: Iterable[Instruction]) -> None:
        """Execute the instructions of the schedule, each before the next is taken, so it can time them. All ranks."""
        self._left = iter(schedule)
        self._execute(self)

    def _in_order(self) -> None:
        for instruction in self._left:
            try:
                _METHODS[type(instruction)](self, instruction)
            except BaseException:
                if not isinstance(instruction, Reduce):  # which raises on all ranks that average
                    self._left = chain([instruction], self._left)
                raise

    def _with_messages(self) -> None:
        self._plan.stage_messages.start(self._model.empty)
        self._in_order()
        self._plan.stage_messages.finish()  # the last stage may still ask for weights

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
                    self.reduce(instruction.chunk)

    def _forward(self, instruction: Forward) -> None:
        chunk, number = instruction.chunk, instruction.micro_batch
        batch, has_samples = self._batches[number], self._lengths[number] > 0
        if not has_samples and not self._must_pass:
            return
        inputs = self._take(Activation(chunk - 1, number)) if chunk else None
        if has_samples:
            forward_pass = self._model.forward(batch, chunk, inputs)
        else:
            with self._model.unobserved():
                forward_pass = self._model.forward(batch.placeholder(), chunk, inputs)
        self._passes[chunk, number] = forward_pass
        if chunk < self._last:
            self._arrays[Activation(chunk, number)] = forward_pass.outputs
            return
        if self.on_outputs and has_samples:
            self.on_outputs(forward_pass)
        if self.computes_loss:
            sums = self._model.loss(forward_pass)
            if has_samples:
                self.metrics[number] = sums

    def _backward(self, instruction: Backward) -> None:
        if forward_pass := self._passes.pop((instruction.chunk, instruction.micro_batch), None):
            backward = self._model.backward
            if self.backward_pass:
                backward = within(self.backward_pass, backward)
            if not self._lengths[instruction.micro_batch]:  # a backward pass may compute activations again
                backward = within(self._model.unobserved, backward)
            self._passes_left -= 1
            gradient = backward(forward_pass, self._gradient(instruction), not self._passes_left)
            if instruction.chunk:
                self._arrays[Gradient(instruction.chunk - 1, instruction.micro_batch)] = gradient

    def _backward_input(self, instruction: BackwardInput) -> None:
        if forward_pass := self._passes.get((instruction.chunk, instruction.micro_batch)):
            backward = self._model.backward_input
            if not self._lengths[instruction.micro_batch]:
                backward = within(self._model.unobserved, backward)
            gradient = backward(forward_pass, self._gradient(instruction))
            if instruction.chunk:
                self._arrays[Gradient(instruction.chunk - 1, instruction.micro_batch)] = gradient

    def _backward_weight(self, instruction: BackwardWeight) -> None:
        if forward_pass := self._passes.pop((instruction.chunk, instruction.micro_batch), None):
            backward = self._model.backward_weight
            if self.backward_pass:
                backward = within(self.backward_pass, backward)
            self._passes_left -= 1
            backward(forward_pass, not self._passes_left)

    def _reduce(self, instruction: Reduce) -> None:
        self.reduce(instruction.chunk)

    def _gradient(self, instruction: Backward | BackwardInput) -> Any:
        """With respect to the output of the chunk; 0 for a placeholder."""
        if instruction.chunk < self._last:
            return self._take(Gradient(instruction.chunk, instruction.micro_batch))
        return self._scale if self._lengths[instruction.micro_batch] else 0.0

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


_METHODS: Mapping[type[Any], Callable[[Executor, Any], None]] = {
    Forward: Executor._forward,
    Backward: Executor._backward,
    BackwardInput: Executor._backward_input,
    BackwardWeight: Executor._backward_weight,
    Reduce: Executor._reduce,
    Send: Executor._send,
    Receive: Executor._receive,
    Exchange: Executor._exchange,
}
