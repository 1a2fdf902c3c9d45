"""The tensor axis, as used by layers: the operations of its ranks on activations and gradients.

On the tensor axis an activation is in one of three states:

    whole      the same numbers on every rank
    split      each rank has some of the features
    partial    the value is the sum of what the ranks have

An operator converts one state to another, and the gradient passes through its transpose: if every rank uses a whole
activation for its part of a layer, each computes a part of the gradient, and these parts must be summed. Shoeybi et al.
2019, "Megatron-LM: training multi-billion parameter language models using model parallelism", section 3.

Instead of a whole activation of sequences, each rank may have some positions: a layer that needs all of them gathers
them first, and a partial activation is summed only for the positions of each rank. Weights of the layers in between are
whole, and each rank computes a part of their gradient. Korthikanti et al. 2022, "Reducing activation recomputation in
large transformer models", section 4.2.2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from typing import Any

from hpctrain.arrays.parts import new_array, take_part
from hpctrain.errors import ModelError
from hpctrain.layout.blocks import blocks
from hpctrain.layout.parts import Part

Change = Callable[[Any], Any]
"""Converts an array to another one of the same library."""


Start = Callable[[Any], Callable[[], Any]]
"""Starts to convert an array, which is not changed, and returns a function for the result."""


def keep(array: Any) -> Any:
    """The same array."""
    return array


def keep_each(arrays: Sequence[Any], lengths: Sequence[int] = ()) -> list[Any]:
    """The same arrays, flattened."""
    return [array.reshape(-1) for array in arrays]


@dataclass(frozen=True)
class Operator:
    """An operation on an activation, and its transpose for the gradient. All ranks of the axis call each.

    `start`, if present, does the same as `backward`, but while ranks compute. `takes_stacks`: both also convert several
    arrays at once, stacked on a new first dim. `traced`: the axis and the names of both changes, if compiled graphs may
    contain them.
    """

    forward: Change = keep
    backward: Change = keep
    start: Start | None = None
    takes_stacks: bool = False
    traced: tuple[TensorAxis, str, str] | None = None

    @property
    def transposed(self) -> Operator:
        """The operator of the gradient. Both are linear, so its own gradient passes through `forward`."""
        traced = self.traced and (self.traced[0], self.traced[2], self.traced[1])
        return Operator(self.backward, self.forward, takes_stacks=self.takes_stacks, traced=traced)

    def __deepcopy__(self, memo: object) -> Operator:
        """Itself, like the axis."""
        return self

    def start_backward(self, gradient: Any) -> Callable[[], Any]:
        """Start to convert the gradient; returns a function for the result."""
        return self.start(gradient) if self.start else partial(self.backward, gradient)


@dataclass(frozen=True)
class TensorAxis:
    """The ranks that divide layers; by default this rank has complete layers.

    Attributes:
        rank: of this process on the axis.
        size: number of ranks.
        sum: returns the sum of their arrays, all of one shape, and may overwrite these. All of them.
        start_sum: starts such a sum, which runs while ranks compute. One at a time.
        all_to_all: sends `arrays[q]` to every rank q, and returns the arrays received from each, flattened. All of
            them. Its second argument has the lengths of the received arrays.
        positions: number of positions of each sequence that ranks divide between layers, a multiple of `size`; 0: each
            rank has all.
        features: number of features of each flattened sample, of which every rank gets a block; 0: each rank gets all.
        stack: returns the arrays of all ranks on a new first dim, with their last dims padded to its second argument;
            None for arrays that go through the host. All of them.
        number: by which compiled graphs find this axis; 0: its operators run outside of them.
    """

    rank: int = 0
    size: int = 1
    sum: Change = keep
    start_sum: Start | None = None
    all_to_all: Callable[..., list[Any]] = keep_each
    positions: int = 0
    features: int = 0
    stack: Callable[..., Any] | None = None
    number: int = 0

    def __deepcopy__(self, memo: object) -> TensorAxis:
        """Itself: a copy of a model, for example with averaged weights, has the same ranks."""
        return self

    @property
    def used_by_all(self) -> Operator:
        """For an activation that all ranks use, each for its part of a layer."""
        if self.positions:
            return Operator(self._gather_positions, self._sum_positions)
        return Operator(backward=self.sum, start=self.start_sum, takes_stacks=True, traced=self._traced("keep", "sum"))

    @property
    def made_by_all(self) -> Operator:
        """For an activation of which each rank has computed a partial sum."""
        if self.positions:
            return Operator(self._sum_positions, self._gather_positions)
        return Operator(forward=self.sum, takes_stacks=True, traced=self._traced("sum", "keep"))

    @property
    def made_and_used_by_all(self) -> Operator:
        """For a partial sum that each rank then uses for its part of a layer, such as the mean in a norm."""
        return Operator(self.sum, self.sum, takes_stacks=True)

    @property
    def of_weight(self) -> Operator:
        """For a weight that is whole on each rank, and used for the activations between layers."""
        return Operator(backward=self.sum, takes_stacks=True) if self.positions else Operator()

    def around_linear(self, inputs: Part, outputs: Part, gathers: bool) -> tuple[Operator, Operator]:
        """The operators before a linear layer, and between its product and its bias.

        `inputs` and `outputs` are this rank's parts; `gathers`: outputs must be whole.
        """
        axis = self.for_parts(inputs if outputs.is_whole else outputs)
        before = Operator() if outputs.is_whole else axis.used_by_all
        if gathers:
            return before, axis.gathering(outputs)
        return before, Operator() if inputs.is_whole else axis.made_by_all

    def for_parts(self, part: Part) -> TensorAxis:
        """This axis for a layer with such parts. If they are unequal, compiled graphs leave its operators out."""
        return replace(self, number=0) if part.length % (self.size * len(part.ranges)) else self

    def _traced(self, change: str, transposed: str) -> tuple[TensorAxis, str, str] | None:
        return (self, change, transposed) if self.number else None

    def gathering(self, part: Part) -> Operator:
        """From this rank's `part` of the last dim to all of it. The transpose takes the part of a whole array."""
        traced = self._traced("gather", "take") if len(part.ranges) == 1 else None
        return Operator(partial(self._gather, part=part), partial(_take, part=part), takes_stacks=True, traced=traced)

    def _gather_positions(self, own: Any) -> Any:
        """From (n, own positions, features) to (n, positions, features)."""
        samples, _, features = own.shape
        whole = new_array(own, (samples, self.positions, features))
        for cut, array in zip(blocks(self.positions, self.size), self._swap([own] * self.size), strict=True):
            whole[:, cut] = array.reshape(samples, -1, features) if samples else own
        return whole

    def _sum_positions(self, partial: Any) -> Any:
        """From (n, positions, features) to the sum over ranks for this rank's positions, (n, own positions,
        features).
        """
        samples, positions, features = partial.shape
        if positions != self.positions:
            raise ModelError(
                f"ranks divide sequences of {self.positions} positions, but got one with {positions}: use "
                "parallel.sequence_parallel=false"
            )
        first, *others = self._swap([partial[:, cut] for cut in blocks(positions, self.size)])
        total = first.float() if first.itemsize == 2 else first  # 16-bit numbers are summed in 32 bits, as in `sum`
        for array in others:
            total = total + array
        total = total if total.dtype == partial.dtype else total.to(partial.dtype)
        return total.reshape(samples, positions // self.size, features)

    def _swap(self, parts: Sequence[Any]) -> list[Any]:
        """`all_to_all` for parts of one size."""
        return self.all_to_all(parts, [prod(parts[0].shape)] * self.size)

    def gather(self, array: Any) -> Any:
        """The last axis of all ranks, joined; each has the same length."""
        length = array.shape[-1]
        return self._gather(array, Part.of(length * self.size, self.size, self.rank))

    def _gather(self, array: Any, part: Part) -> Any:
        """The whole features, last axis, from the parts of all ranks, as `Part.of` divides them."""
        features = new_array(array, (*array.shape[:-1], part.length))
        parts = [Part.of(part.length, self.size, rank, len(part.ranges)) for rank in range(self.size)]
        stacked = self.stack(array, parts[0].size) if self.stack else None
        if stacked is None:
            features[...] = 0
            _put(array, part, features)
            return self.sum(features)
        for rank in range(self.size):
            _put(stacked[rank], parts[rank], features)
        return features


def _put(array: Any, part: Part, features: Any) -> None:
    """Copy a part to its places among the whole features."""
    for there, here in part.places(slice(0, part.size)):
        features[..., there] = array[..., here]


def _take(array: Any, part: Part) -> Any:
    """A part of whole features."""
    own, *others = part.ranges
    if others:
        return take_part(array, (*map(Part.whole, array.shape[:-1]), part))
    return array[..., own.start : own.stop]
