"""Schedules that delay the gradients of weights, which no other stage waits for, to fill the bubble.

Both follow Qi et al. 2023, "Zero bubble pipeline parallelism". Their bubble is smallest if the forward pass and both
halves of the backward pass of each chunk take the same time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from hpctrain.layout.schedules.instructions import Backward, BackwardInput, BackwardWeight, Compute, Forward
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule, training_step

_Pass = tuple[type[Forward] | type[BackwardInput] | type[BackwardWeight], int]  # kind and chunk
_Phase = tuple[int, list[_Pass]]  # number of repetitions, each for the next micro-batch, and the passes


def zero_bubble(stages: int, micro_batches: int) -> Schedule:
    """ZB-H1: 1F1B with the gradients of weights delayed by s micro-batches on stage s; one chunk on each stage.

    The bubble is a third of that of 1F1B. Each stage keeps the activations of at most `stages` micro-batches, as the
    first stage does in 1F1B.
    """
    full = max(micro_batches, stages - 1)  # with fewer micro-batches, missing ones are omitted

    def phases(stage: int) -> list[_Phase]:
        forward, backward, weight = (Forward, stage), (BackwardInput, stage), (BackwardWeight, stage)
        ahead = stages - 1 - stage
        return [
            (ahead, [forward]),
            (stage, [forward, backward]),
            (full - stages + 1, [forward, backward, weight]),
            (ahead, [backward, weight]),
            (stage, [weight]),
        ]

    programs = (_program(phases(stage), micro_batches) for stage in range(stages))
    return training_step(Placement.loop(stages), micro_batches, programs)


def zb_v(stages: int, micro_batches: int) -> Schedule:
    """ZB-V: two chunks on each stage, placed in a V, so that the first stage has the loss and begins the backward pass.

    With at least 2 `stages` - 1 micro-batches, no stage waits between its first and its last instruction. Each keeps
    the activations of at most `stages` micro-batches, of both chunks.
    """
    full = max(micro_batches, 2 * stages - 1)  # with fewer micro-batches, missing ones are omitted

    def phases(stage: int) -> list[_Phase]:
        down, up = stage, 2 * stages - 1 - stage
        both_down: list[_Pass] = [(BackwardInput, down), (BackwardWeight, down)]
        both_up: list[_Pass] = [(BackwardInput, up), (BackwardWeight, up)]
        left = stages - stage
        return [
            (2 * left - 1, [(Forward, down)]),
            (stage, [(Forward, up), (Forward, down)]),
            (left, [(Forward, up), *both_up]),
            (full - stages - left + 1, [(Forward, down), *both_down, (Forward, up), *both_up]),
            (left - 1, [*both_down, (Forward, up), *both_up]),
            (stage, [(BackwardInput, down), (BackwardInput, up)]),
            (left, both_down),
            (stage, [(BackwardWeight, up)]),
            (stage, [(BackwardWeight, down)]),
        ]

    programs = (_program(phases(stage), micro_batches) for stage in range(stages))
    return training_step(Placement.v(stages), micro_batches, programs)


def _program(phases: Iterable[_Phase], micro_batches: int) -> list[Compute]:
    """The passes of all phases; each phase alternates its kinds and chunks, as long as there are any."""
    num_passes: Counter[_Pass] = Counter()
    program: list[Compute] = []
    for times, passes in phases:
        for kind, chunk in passes * times:
            micro_batch = num_passes[kind, chunk]
            num_passes[kind, chunk] += 1
            if micro_batch >= micro_batches:
                continue
            if kind is BackwardWeight and program[-1] == BackwardInput(0, micro_batch):
                program[-1] = Backward(0, micro_batch)  # no stage needs the gradient of the first chunk's inputs
            else:
                program.append(kind(chunk, micro_batch))
    return program
