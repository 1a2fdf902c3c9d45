"""Sums of arrays over ranks, in place and in the background, used for gradients.

On one node they use memory that its ranks share: each rank sums a block of each array, and scales it while it is in the
caches. Otherwise they use messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import numpy as np

from hpctrain.collectives import array_steps
from hpctrain.collectives.combine import accumulator
from hpctrain.collectives.group import Group
from hpctrain.collectives.node_collectives import NodeCollectives
from hpctrain.comm.background import Condition
from hpctrain.comm.communicator import Steps
from hpctrain.comm.operation import Op

_BLOCK_BYTES = 1 << 20  # size of the blocks that are summed and scaled; 256 KiB took 3 % longer
_TOGETHER_BYTES = 1 << 20  # sums up to this size are sent together: the fixed cost of a message equals 64 KiB


class ScaleFactors(NamedTuple):
    """Divisor and factor of the combined numbers of all ranks."""

    divisor: int = 1
    factor: float = 1.0

    def apply(self, array: np.ndarray) -> None:
        """Scale in place. Integers are rounded towards zero, once; without a factor their quotient is exact."""
        if self.factor != 1:
            np.multiply(array, self.factor / self.divisor, out=array, casting="unsafe")
        elif self.divisor != 1 and array.dtype.kind in "iu":
            wide = array if array.itemsize == 8 else array.astype(np.int64)
            array[...] = (wide - np.fmod(wide, self.divisor)) // self.divisor
        elif self.divisor != 1:
            np.divide(array, self.divisor, out=array, casting="unsafe")


class Summand(NamedTuple):
    """An array of this rank.

    Attributes:
        name: of the operation that it belongs to.
        array: contiguous in host memory, or a tensor on its device; it is replaced by the sum.
        scaling: of the sum.
    """

    name: str
    array: Any
    scaling: ScaleFactors


class ArraySums:
    """The sums of one group, whose ranks start the same ones in the same order."""

    def __init__(self, group: Group) -> None:
        """All ranks. Raises SharedMemoryError on all of them."""
        self._group = group
        self._node = NodeCollectives(group.node_comm) if group.num_nodes == 1 < group.size else None
        self._numbers, self._turn = count(), 0  # order of the sums on the node, which share its memory

    def begin(self, summands: Sequence[Summand]) -> Steps[None]:
        """Start the sums; returns the remaining steps.

        The summands have one dtype and scaling; several are sent as one array.
        """
        scaling, arrays = summands[0].scaling, [summand.array.reshape(-1) for summand in summands]
        whole = arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
        if self._node is None:
            steps = self._by_messages(whole, scaling)
        else:
            steps = self._on_node(self._node, next(self._numbers), whole, scaling)
        return steps if len(arrays) == 1 else _share_out(steps, whole, arrays)

    def _by_messages(self, array: np.ndarray, scaling: ScaleFactors) -> Steps[None]:
        """Starts immediately, because MPI's own all-reduces must start in the same order on all ranks."""
        native = self._group.comm.native is not None and array.nbytes <= _TOGETHER_BYTES
        # MPI's ring is faster for long arrays
        comm = self._group.comm if native else self._group.nodes.channel_of_call()
        call = array_steps.all_reduce(comm, array, Op.SUM)
        started = call.start(self._group.worker)

        def steps() -> Steps[None]:
            yield started
            call.result(started.wait())
            scaling.apply(array)

        return steps()

    def _on_node(self, node: NodeCollectives, number: int, array: np.ndarray, scaling: ScaleFactors) -> Steps[None]:
        if self._turn != number:
            yield Condition(partial(self._is_turn_of, number))
        try:
            yield from node.all_reduce(f"sum of {array.size} {array.dtype}", array, _ScaledSum(scaling))
        finally:
            self._turn += 1

    def _is_turn_of(self, number: int) -> bool:
        return self._turn == number


class _ScaledSum:
    """Implements `NodeReduction`."""

    def __init__(self, scaling: ScaleFactors) -> None:
        self._scaling = scaling

    def reduce(self, sources: Sequence[np.ndarray], out: np.ndarray, copies: Sequence[np.ndarray] = ()) -> None:
        """Sums block by block, so that each stays in a core's cache until it has been copied."""
        step = _BLOCK_BYTES // out.itemsize
        for start in range(0, out.size, step):
            cut = slice(start, start + step)
            total = out[cut]
            accumulator([source[cut] for source in sources], total.dtype, (), Op.SUM, len(sources))(total)
            self._scaling.apply(total)
            for copy in copies:
                copy[cut] = total


def in_batches(summands: Sequence[Summand], most_bytes: int = _TOGETHER_BYTES) -> Iterator[list[Summand]]:
    """Batches with one dtype and scaling, up to `most_bytes`; a larger array is a separate batch."""
    batch: list[Summand] = []
    num_bytes = 0
    for summand in sorted(summands, key=_kind):
        if batch and (num_bytes + summand.array.nbytes > most_bytes or _kind(summand) != _kind(batch[0])):
            yield batch
            batch, num_bytes = [], 0
        batch.append(summand)
        num_bytes += summand.array.nbytes
    if batch:
        yield batch


def _kind(summand: Summand) -> tuple[str, ScaleFactors]:
    dtype = summand.array.dtype
    return dtype.str if isinstance(dtype, np.dtype) else str(dtype), summand.scaling


def _share_out(steps: Steps[None], whole: np.ndarray, arrays: Sequence[np.ndarray]) -> Steps[None]:
    """After these steps, copy the parts of an array back to their original arrays."""
    yield from steps
    for array, part in zip(arrays, np.split(whole, np.cumsum([array.size for array in arrays])[:-1]), strict=True):
        array[...] = part
