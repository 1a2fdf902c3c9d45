"""Attention for sequences whose positions are divided among the ranks of the domain axis.

A position needs all earlier ones, but heads are independent. So ranks exchange positions for heads, each computes whole
sequences with some heads, and they exchange back:

    rank 0   positions 0-3 of heads 0 1 2 3   ──all-to-all──>   0-7 of heads 0 1   ──all-to-all──>   0-3 of all heads
    rank 1   positions 4-7 of heads 0 1 2 3                     0-7 of heads 2 3                     4-7 of all heads

Jacobs et al. 2023, "DeepSpeed Ulysses: system optimizations for enabling training of extreme long sequence transformer
models", section 3.1.

Ring attention would allow more ranks than heads. But its bytes per rank do not shrink with more ranks, it waits once
per rank in each layer, and torch's CPU kernel has no public interface for its partial softmax.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpctrain.arrays.parts import new_array
from hpctrain.layout.blocks import blocks
from hpctrain.layout.parts import Part
from hpctrain.nn.attention import CausalAttention
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.module import Array, ArrayModule, Saved
from hpctrain.nn.tensor_axis import Operator


def heads_of_ranks(heads: int, kv_heads: int, size: int) -> list[tuple[range, range]]:
    """The heads of each of `size` ranks, at most one rank for each head, and the heads of keys and values that they
    use.

    On one rank all heads of keys and values belong to the same number of query heads: if there are fewer of them than
    ranks, several ranks have the same one. Ranks with more heads come first.
    """
    each = heads // kv_heads
    if size <= kv_heads:
        return [
            (range(its.start * each, its.stop * each), range(its.start, its.stop)) for its in blocks(kv_heads, size)
        ]
    found = [
        (range(shared * each + its.start, shared * each + its.stop), range(shared, shared + 1))
        for shared, ranks in enumerate(blocks(size, kv_heads))
        for its in blocks(each, ranks.stop - ranks.start)
    ]
    return sorted(found, key=lambda its: -len(its[0]))


@dataclass(frozen=True)
class OwnHeads:
    """The part of attention that a rank computes.

    Attributes:
        heads, kv_heads: number of each.
        before: converts queries, keys and values of all heads, (n, own positions, features), to those of this rank's
            heads, (n, positions, own features).
        after: the reverse conversion for the output of these heads.
    """

    heads: int
    kv_heads: int
    before: Operator
    after: Operator

    @classmethod
    def of(cls, axis: DomainAxis, positions: Sequence[range], heads: int, kv_heads: int) -> OwnHeads:
        """`positions`: of a sequence, on each rank. `heads`, `kv_heads`: total numbers."""
        ranks = heads_of_ranks(heads, kv_heads, axis.size)
        own, shared = ranks[axis.rank]
        queries = [Part(heads, (its,)) for its, _ in ranks]
        keys = [Part(kv_heads, (its,)) for _, its in ranks]
        given = [Part.beside([query, key, key]) for query, key in zip(queries, keys, strict=True)]
        before, after = _HeadExchange(axis, positions, given), _HeadExchange(axis, positions, queries)
        return cls(
            len(own),
            len(shared),
            Operator(before.to_heads, before.to_positions),
            Operator(after.to_positions, after.to_heads),
        )


@dataclass(frozen=True)
class _HeadExchange:
    """Exchange of positions for heads, and back: each is the transpose of the other. All ranks.

    Attributes:
        axis: the ranks.
        positions: of each.
        heads: of each, among all heads of queries, keys and values.
    """

    axis: DomainAxis
    positions: Sequence[range]
    heads: Sequence[Part]

    def to_heads(self, x: Any) -> Any:
        """From (n, own positions, features) to (n, positions, features of own heads)."""
        samples, own, features = x.shape
        parts = [its.spread(features) for its in self.heads]
        outgoing = [new_array(x, (samples, own, part.size)) for part in parts]
        for part, array in zip(parts, outgoing, strict=True):
            for there, here in part.places(slice(0, part.size)):
                array[..., here] = x[..., there]
        width = parts[self.axis.rank].size
        received = self.axis.all_to_all(outgoing, [samples * len(its) * width for its in self.positions])
        whole = new_array(x, (samples, self.positions[-1].stop, width))
        for its, array in zip(self.positions, received, strict=True):
            whole[:, its.start : its.stop] = array.reshape(samples, len(its), width)
        return whole

    def to_positions(self, whole: Any) -> Any:
        """From (n, positions, features of own heads) to (n, own positions, features); heads on several ranks are
        summed.
        """
        samples, _, width = whole.shape
        of_head = width // self.heads[self.axis.rank].size
        parts = [its.spread(its.length * of_head) for its in self.heads]
        own = len(self.positions[self.axis.rank])
        outgoing = [whole[:, its.start : its.stop] for its in self.positions]
        received = self.axis.all_to_all(outgoing, [samples * own * part.size for part in parts])
        if whole.itemsize == 2:  # 16-bit numbers are summed in 32 bits
            received = [its.float() for its in received]
        total = new_array(received[0], (samples, own, parts[0].length))
        total[...] = 0
        for part, array in zip(parts, received, strict=True):
            array = array.reshape(samples, own, part.size)
            for there, here in part.places(slice(0, part.size)):
                total[..., there] += array[..., here]
        return total if total.dtype == whole.dtype else total.to(whole.dtype)


class DomainAttention(CausalAttention):
    """`CausalAttention` for some positions; the other ranks of the domain axis have the others."""

    def __init__(self, xp: ArrayModule, own: OwnHeads) -> None:
        super().__init__(xp, own.heads, own.kv_heads)
        self._before, self._after = own.before, own.after

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, own positions, features) to (n, own positions, heads * width of a head), of all heads."""
        output, saved = super()._forward(self._before.forward(x))
        return self._after.forward(output), saved

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        whole, kept = super()._backward_input(self._after.backward(gradient), saved)
        return self._before.backward(whole), kept
