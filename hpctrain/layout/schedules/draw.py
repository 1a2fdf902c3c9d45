"""A timeline as text: a row for each stage, time from left to right."""

from __future__ import annotations

from string import ascii_lowercase

from hpctrain.layout.schedules.instructions import Backward, BackwardInput, BackwardWeight, Forward, Pass
from hpctrain.layout.schedules.simulate import Timeline

_LETTERS = {Forward: "F", Backward: "B", BackwardInput: "B", BackwardWeight: "W"}


def draw(timeline: Timeline, columns: int) -> str:
    """The passes of each stage, with about `columns` characters for the whole step.

        stage 0  F0 F1       B0--- B1---
        stage 1     F0 B0--- F1 B1---

    F is a forward pass, B a backward pass or its half for the inputs, W the half for the weights. The number is that of
    the micro-batch, omitted if it does not fit. If a stage holds several chunks, a letter from "a" on names the chunk.
    """
    scale = columns / timeline.makespan
    rows = []
    for stage, intervals in enumerate(timeline.stages):
        chunks = sorted({interval.instruction.chunk for interval in intervals})
        row = ""
        for interval in intervals:
            begin, end = round(interval.begin * scale), round(interval.end * scale)
            if end > begin:
                row = row.ljust(begin) + _cell(interval.instruction, chunks, end - begin)
        rows.append(f"stage {stage:<{len(str(len(timeline.stages) - 1))}}  {row}".rstrip())
    return "\n".join(rows)


def _cell(instruction: Pass, chunks: list[int], length: int) -> str:
    """A pass in `length` characters; of several, the last one is a space."""
    letter = _LETTERS[type(instruction)]
    chunk = ascii_lowercase[chunks.index(instruction.chunk) % len(ascii_lowercase)] if len(chunks) > 1 else ""
    label = f"{letter}{instruction.micro_batch}{chunk}"
    return (label if len(label) < length else letter).ljust(length - 1, "-")[:length].ljust(length)
