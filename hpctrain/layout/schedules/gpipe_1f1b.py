"""Schedules in which each stage runs some forward passes ahead, then alternates forward and backward passes."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.layout.blocks import blocks
from hpctrain.layout.schedules.instructions import Backward, Compute, Forward
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule, training_step


def accumulate(micro_batches: int) -> Schedule:
    """One stage with the whole model: forward and backward of each micro-batch in turn. With one, plain training."""
    return one_forward_one_backward(1, micro_batches)


def gpipe(stages: int, micro_batches: int) -> Schedule:
    """All forward passes, then all backward passes; one chunk on each stage (Huang et al. 2019, "GPipe").

    Each stage keeps the activations of all micro-batches. A single stage alternates the passes, as in `accumulate`.
    """
    return _one_chunk_each(micro_batches, [micro_batches if stages > 1 else 0] * stages)


def one_forward_one_backward(stages: int, micro_batches: int) -> Schedule:
    """1F1B; one chunk on each stage (Narayanan et al. 2021, "Memory-efficient pipeline-parallel DNN training").

    Stage s keeps the activations of at most `stages` - s micro-batches. If messages take no time, it is as fast as
    `gpipe`; else each micro-batch waits for its messages.
    """
    return _one_chunk_each(micro_batches, [stages - 1 - stage for stage in range(stages)])


def _one_chunk_each(micro_batches: int, ahead: Sequence[int]) -> Schedule:
    numbers = range(micro_batches)
    programs = (
        _alternate([Forward(stage, m) for m in numbers], [Backward(stage, m) for m in numbers], num_ahead)
        for stage, num_ahead in enumerate(ahead)
    )
    return training_step(Placement.loop(len(ahead)), micro_batches, programs)


def interleaved_1f1b(stages: int, micro_batches: int, chunks: int) -> Schedule:
    """1F1B with `chunks` on each stage (Narayanan et al. 2021, "Efficient large-scale language model training").

    Micro-batches go through each chunk of a stage in groups of at least as many as there are stages, so that the first
    one returns to the first stage when the last one is done. The groups of the paper have exactly this size; here the
    number of micro-batches need not be a multiple of it, and only with fewer micro-batches than stages the stages must
    wait.

    Stages run twice as far ahead as in `one_forward_one_backward`, so that messages travel while both sides compute.
    With one chunk on each stage that is the only difference, and it costs memory for more activations.
    """
    groups = [range(micro_batches)[part] for part in blocks(micro_batches, max(micro_batches // stages, 1))]
    placement = Placement.loop(stages, chunks)
    programs = []
    for stage in range(stages):
        own = placement.chunks_of(stage)
        forwards = [Forward(chunk, m) for group in groups for chunk in own for m in group]
        backwards = [Backward(chunk, m) for group in groups for chunk in reversed(own) for m in group]
        ahead = (chunks - 1) * len(groups[0]) + 2 * (stages - 1 - stage)
        programs.append(_alternate(forwards, backwards, ahead))
    return training_step(placement, micro_batches, programs)


def _alternate(forwards: Sequence[Forward], backwards: Sequence[Backward], ahead: int) -> list[Compute]:
    """`ahead` forward passes, then alternating forward and backward passes, then the remaining backward passes."""
    in_turn = [each for pair in zip(forwards[ahead:], backwards, strict=False) for each in pair]
    return [*forwards[:ahead], *in_turn, *backwards[len(forwards[ahead:]) :]]
