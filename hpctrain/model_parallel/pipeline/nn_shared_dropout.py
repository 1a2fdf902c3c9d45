"""Lets a `Dropout` of `hpctrain.nn` that stands in several chunks of a pipeline draw the masks of one process.

The key of a mask includes the number of earlier calls of the layer in the pass. A chunk does not see the calls of
earlier chunks, so it counts how often their `modules()` yield the layer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from hpctrain.errors import ModelError
from hpctrain.nn.dropout import Dropout
from hpctrain.nn.module import Array, Module, Saved
from hpctrain.nn.sequential import Sequential


def with_shared_dropout(chunk: Sequential, blocks: Sequence[Module], indices: range) -> Sequential:
    """The chunk, or a replacement if it shares a dropout layer. It has these `indices` among the model's `blocks`."""
    own, earlier, later = _places(chunk.layers), _places(blocks[: indices.start]), _places(blocks[indices.stop :])
    first_calls = {dropout: earlier[dropout] for dropout in own if dropout in earlier}
    ends = {dropout: earlier[dropout] + own[dropout] for dropout in own if dropout in later}
    return _SharedDropoutChunk(chunk, first_calls, ends) if first_calls or ends else chunk


def _places(blocks: Sequence[Module]) -> Counter[Dropout]:
    return Counter(layer for block in blocks for layer in block.modules() if isinstance(layer, Dropout) and layer.p)


class _SharedDropoutChunk(Sequential):
    """`first_calls` are the numbers of calls before this chunk. `ends` are those that later chunks assume after it."""

    def __init__(self, chunk: Sequential, first_calls: dict[Dropout, int], ends: dict[Dropout, int]) -> None:
        super().__init__(dict(chunk.named_layers()))
        self._before_backward, self._after_backward = chunk._before_backward, chunk._after_backward
        self._first_calls, self._ends = first_calls, ends

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        for dropout, first_call in self._first_calls.items():
            dropout.num_calls = first_call
        output, saved = super()._forward(x)
        for dropout, end in self._ends.items():
            if dropout.training and dropout.num_calls != end:
                raise ModelError(
                    f'the Dropout "{dropout.name}" is in several stages of the pipeline. Up to the layer '
                    f'"{self._names[-1]}", a pass calls it {dropout.num_calls} times, but modules() yields it {end} '
                    "times: yield it once for each call, or give each of your layers a Dropout with another name"
                )
        return output, saved
