"""A schedule: what each stage of a pipeline computes in a step, in order, and the data that instructions exchange."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from hpctrain.layout.schedules.instructions import (
    Activation,
    Backward,
    BackwardInput,
    BackwardWeight,
    Compute,
    Data,
    Forward,
    Gradient,
    Instruction,
    Receive,
    Reduce,
    Send,
)
from hpctrain.layout.schedules.placement import Placement


@dataclass(frozen=True)
class Schedule:
    """The instructions of a step.

    Attributes:
        placement: which stage holds which chunk.
        micro_batches: number of them in a step, on each rank of the data axis.
        instructions: of each stage, in order. The functions in `SCHEDULES` return only compute instructions; `lower`
            adds messages.
    """

    placement: Placement
    micro_batches: int
    instructions: tuple[tuple[Instruction, ...], ...]

    @property
    def splits_backward(self) -> bool:
        """Whether gradients of weights are computed separately."""
        return any(isinstance(its, BackwardWeight) for program in self.instructions for its in program)

    def input_of(self, instruction: Instruction) -> Data | None:
        """The data that an instruction needs from a neighbouring chunk; None if there are none."""
        match instruction:
            case Forward(chunk, micro_batch) if 0 < chunk <= self._last_chunk:
                return Activation(chunk - 1, micro_batch)
            case Backward(chunk, micro_batch) | BackwardInput(chunk, micro_batch) if chunk < self._last_chunk:
                return Gradient(chunk, micro_batch)
        return None

    def output_of(self, instruction: Instruction) -> Data | None:
        """The data that an instruction computes for a neighbouring chunk; None if there are none."""
        match instruction:
            case Forward(chunk, micro_batch) if chunk < self._last_chunk:
                return Activation(chunk, micro_batch)
            case Backward(chunk, micro_batch) | BackwardInput(chunk, micro_batch) if 0 < chunk <= self._last_chunk:
                return Gradient(chunk - 1, micro_batch)
        return None

    def receive_for(self, instruction: Instruction) -> Receive | None:
        """The message that an instruction waits for, as its stage receives it; None if its input is computed there."""
        data = self.input_of(instruction)
        if data is None:
            return None
        source, dest = self.placement.way_of(data)
        return Receive(data, source) if source != dest else None

    def send_after(self, instruction: Instruction) -> Send | None:
        """The message with the result of an instruction, as its stage sends it; None if no other stage needs it."""
        data = self.output_of(instruction)
        if data is None:
            return None
        source, dest = self.placement.way_of(data)
        return Send(data, dest) if source != dest else None

    @property
    def _last_chunk(self) -> int:
        return self.placement.num_chunks - 1


def training_step(placement: Placement, micro_batches: int, passes: Iterable[Sequence[Compute]]) -> Schedule:
    """The schedule with these passes on each stage, and a Reduce of each chunk as soon as its gradients are complete.

    A stage without any micro-batch reduces at once: other ranks that hold the same chunk may have some.
    """
    programs = (_with_reduces(placement.chunks_of(stage), its) for stage, its in enumerate(passes))
    return Schedule(placement, micro_batches, tuple(programs))


def _with_reduces(chunks: Sequence[int], passes: Sequence[Compute]) -> tuple[Compute, ...]:
    last = {each.chunk: each for each in passes if isinstance(each, Backward | BackwardWeight)}
    program: list[Compute] = [Reduce(chunk) for chunk in chunks if chunk not in last]
    for instruction in passes:
        program.append(instruction)
        if last.get(instruction.chunk) is instruction:
            program.append(Reduce(instruction.chunk))
    return tuple(program)


def forward_only(placement: Placement, micro_batches: int) -> Schedule:
    """One forward pass of each chunk for each micro-batch: for evaluation.

    Micro-batches go through all chunks in groups of as many as there are stages, so the first one of a group returns to
    the first stage when the last one has left it.
    """
    numbers, together = range(micro_batches), placement.num_stages
    groups = [numbers[first : first + together] for first in numbers[::together]]
    programs = (
        tuple(Forward(chunk, number) for group in groups for chunk in placement.chunks_of(stage) for number in group)
        for stage in range(placement.num_stages)
    )
    return Schedule(placement, micro_batches, tuple(programs))
