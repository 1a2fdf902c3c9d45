"""Collectives for the ranks of a node as steps for the background thread, through shared memory: nothing is sent.

    rank 0   copies what others need of a piece into its memory ──┐           ┌──> reads that of rank 1
    rank 1   copies what others need of a piece into its memory ──┴─ barrier ─┴──> reads that of rank 0

Each rank has two such buffers, used in turn. Before a rank reuses one, it has passed the barrier after the next piece,
so all others have read the old contents.

A buffer has a slot for each rank. The slot of its owner contains the sums of the owner, until the next barrier but one.

If an array is in memory that other ranks can open, it is summed in place, without copies:

    rank 0   [ a0 | b0 ]   a = a0 + a1 goes to both arrays
    rank 1   [ a1 | b1 ]   b = b0 + b1 goes to both arrays

Blocking calls use `all_reduce/node_shared.py` instead, whose shorter pieces need more barriers: there a barrier takes a
microsecond, while here it may have to wait for the thread of another rank to wake up. Pieces of 1 MiB were
slower, and those of 8 MiB no faster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.collectives.node_barrier import NodeBarrier
from hpctrain.comm.background import Condition
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.shared_memory import claim_when_used, identity, mappings_left, opened, shared_segments
from hpctrain.errors import CommunicationError, SharedMemoryError
from hpctrain.layout.blocks import block, blocks

Array = Any
"""An array of NumPy or torch, 1-D, contiguous, in host memory."""

Arrays = Sequence[Array]

PIECE_BYTES = 4 << 20  # with 1 MiB, four ranks on two cores took 1.4 times as long for an all-reduce
_SHORT_BYTES = 16 * 1024  # up to this size every rank sums everything, which saves a barrier
_MOST_SHORT = 64  # maximum number of cached lengths
_GRAIN = 64  # alignment of parts in memory, in bytes
_FINGERPRINTS = 2  # of a rank, taken in turn as its memories are: it may be one barrier ahead
_NUMBERS = _FINGERPRINTS  # behind these: that of an array which others can open, taken in turn too
_LEFT = 2 * _FINGERPRINTS  # after these: whether it has left
_UNKNOWN, _CLOSED = 1, 0  # numbers of an array that others have not opened yet, and of one that they cannot
_BLOCK_BYTES = 256 * 1024  # of an array that is added up where it lies: in the caches until it has been copied
_SPARE_MAPPINGS = 16384  # left to the rest of the program: each open array takes one for each rank
_LENGTH_BYTES = 8  # for the length before a text


class NodeReduction(Protocol):
    """Combines the numbers of all ranks."""

    def reduce(self, sources: Arrays, out: Array, copies: Arrays = ()) -> None:
        """Combine the arrays of all ranks, in rank order, into `out`; then copy it to `copies`.

        All have the same length and dtype. `out` may be the first of the sources, and copies may be others.
        """


@dataclass(eq=False)
class OpenArray:
    """An array of this rank that is used repeatedly, in memory that other ranks can open.

    Attributes:
        path: of the memory as a file, which contains only the array.
        number: with it ranks check that each uses the array that the others have opened.
        of_ranks: the arrays of all ranks, when they have been opened; its own is mapped a second time there.
    """

    path: str
    number: int = _UNKNOWN
    of_ranks: Arrays = ()


NOT_OPEN = OpenArray("", _CLOSED)
"""An array that others cannot open."""

_AT_ONCE = Condition(lambda: True)  # lets other tasks run in between


class NodeCollectives:
    """Collectives among the ranks of `node`, which create it together, and run the same collectives in the same order.

    `parts` are one array for each rank, as bytes if nothing is summed. `words` describe what must be the same on all
    ranks, including lengths. If they differ, the steps raise DifferentCallsError before anything has changed, and may
    be repeated.

    Attributes:
        under_way: a number for the collective, which must also be the same.
    """

    def __init__(
        self,
        node: Communicator,
        wrap: Callable[[np.ndarray], Array] = np.asarray,
        piece_bytes: int | None = None,
    ) -> None:
        """`wrap` creates an array on given memory. Raises SharedMemoryError on all ranks.

        A memory has `piece_bytes`, a multiple of 64; by default PIECE_BYTES.
        """
        self.under_way = 0
        self._piece_bytes = piece_bytes or PIECE_BYTES
        self._rank, self._size = node.rank, node.size
        self._others = [rank for rank in range(node.size) if rank != node.rank]
        self._barrier = NodeBarrier(node, num_spins=0)
        whole = 2 * self._piece_bytes
        num_bytes, purpose = whole + 8 * (_LEFT + 1), "collectives in the background"
        segments = shared_segments(node, num_bytes, purpose, claim=claim_when_used)
        self._words = [segment[whole:].view(np.int64).data for segment in segments]
        self._num_barriers = 0
        self._wrap, self._last_number = wrap, _UNKNOWN
        self._bytes = [[np.split(segment[:whole], 2)[turn] for segment in segments] for turn in (0, 1)]
        self._memories = [[wrap(memory) for memory in memories] for memories in self._bytes]
        self._slot = max(_GRAIN, self._piece_bytes // node.size // _GRAIN * _GRAIN)  # for each rank in a memory
        self._turn = 0
        self._short: BoundedCache[tuple[int, int, Any], list[Array]] = BoundedCache(_MOST_SHORT)

    def barrier(self, words: str) -> Steps[None]:
        """Wait for all ranks.

        They compare whole fingerprints, not the few bits of `NodeBarrier`: here calls may differ in a correct program.
        """
        self._num_barriers += 1
        index, own = self._num_barriers % _FINGERPRINTS, fingerprint(words, self.under_way)
        self._words[self._rank][index] = own
        yield from self._barrier.steps()
        if any(other[index] != own for other in self._words):
            self._turn = 0  # ranks with a different call may have filled another memory
            raise DifferentCallsError(words)

    def leave(self) -> None:
        """Announce that this rank has sent its last message."""
        self._words[self._rank][_LEFT] = 1

    def has_left(self, rank: int) -> bool:
        """Whether another rank has called `leave`. Does not wait."""
        return bool(self._words[rank][_LEFT])

    def all_gather_text(self, text: str) -> Steps[list[str]]:
        """The texts of all ranks, in rank order. Only after DifferentCallsError, or after another `all_gather_text`."""
        left, texts = text.encode(), [b""] * self._size
        room = self._piece_bytes - _LENGTH_BYTES
        while True:
            self._next()
            memories = self._bytes[self._turn]
            own, piece = memories[self._rank], np.frombuffer(left[:room], np.uint8)
            own[:_LENGTH_BYTES].view(np.int64)[0] = len(left)
            own[_LENGTH_BYTES:][: piece.size] = piece
            yield from self._barrier.steps()
            lengths = [int(memory[:_LENGTH_BYTES].view(np.int64)[0]) for memory in memories]
            for rank, (memory, length) in enumerate(zip(memories, lengths, strict=True)):
                texts[rank] += memory[_LENGTH_BYTES:][:length].tobytes()
            left = left[room:]
            if max(lengths) <= room:
                return [words.decode(errors="replace") for words in texts]

    def all_reduce(
        self, words: str, array: Array, reduction: NodeReduction, own: OpenArray | None = None
    ) -> Steps[None]:
        """Combine the arrays of all ranks, in place.

        `own` is the memory of `array`: all ranks give it, or NOT_OPEN if others cannot open it, or none does. Each rank
        sums a block of each piece; the sums of a piece are copied while the next one is filled in.
        """
        if array.nbytes <= _SHORT_BYTES:
            inputs = self._short_arrays(array)
            inputs[self._rank][...] = array
            yield from self.barrier(words)
            reduction.reduce(inputs, array)
            return
        if own is not None and array.nbytes > self._piece_bytes:
            arrays = yield from self._open_arrays(words, array, own)
            if arrays:
                yield from self._reduce_in_place(arrays, reduction)
                yield from self.barrier(words)
                return
        missing: list[tuple[Array, Array]] = []  # parts of the last piece, and their sums
        length = self._slot // array.itemsize * self._size
        for start in range(0, len(array), length):
            piece, memories = array[start : start + length], self._next()
            parts = [piece[cut] for cut in blocks(len(piece), self._size)]
            for rank in self._others:
                self._in_slot(memories[self._rank], rank, parts[rank])[...] = parts[rank]
            yield from self.barrier(words)
            own = parts[self._rank]
            self._reduce(memories, own, own, reduction)
            _copy(missing)
            missing = [(parts[rank], self._in_slot(memories[rank], rank, parts[rank])) for rank in self._others]
        yield from self.barrier(words)
        _copy(missing)

    def _open_arrays(self, words: str, like: Array, own: OpenArray) -> Steps[Arrays]:
        """The arrays of all ranks; none if a rank has an array that others have not opened."""
        turn = _NUMBERS + (self._num_barriers + 1) % _FINGERPRINTS
        self._words[self._rank][turn] = own.number
        yield from self.barrier(words)
        if any(its[turn] != own.number for its in self._words) or own.number == _CLOSED:
            return ()
        if own.number == _UNKNOWN:
            yield from self._open(own, like)
        return own.of_ranks

    def _open(self, own: OpenArray, like: Array) -> Steps[None]:
        """Open the arrays of all ranks; either all ranks succeed, or none uses them."""
        texts, failure = (yield from self.all_gather_text(f"{identity(own.path)} {own.path}")), ""
        try:
            if mappings_left() < _SPARE_MAPPINGS + self._size:
                raise SharedMemoryError("too many mappings")
            files = [text.split(" ", 1) for text in texts]
            memories = [opened(path, its_identity, like.nbytes) for its_identity, path in files]
        except SharedMemoryError as error:  # also for ranks in separate containers
            failure = str(error)
        if any((yield from self.all_gather_text(failure))):
            own.number = _CLOSED
        else:
            own.number = self._last_number = self._last_number + 1
            own.of_ranks = [self._wrap(memory).view(like.dtype) for memory in memories]

    def _reduce_in_place(self, arrays: Arrays, reduction: NodeReduction) -> Steps[None]:
        """Write this rank's block of the result to all of them."""
        own, length = block(len(arrays[0]), self._size, self._rank), _BLOCK_BYTES // arrays[0].itemsize
        for start in range(own.start, own.stop, length):
            first, *others = [array[start : min(start + length, own.stop)] for array in arrays]
            reduction.reduce([first, *others], first, others)
            yield _AT_ONCE

    def reduce_scatter(self, words: str, parts: Arrays, out: Array, reduction: NodeReduction) -> Steps[None]:
        """Combine the parts that all ranks have for this one into `out`, which may be this rank's own part."""
        length = self._slot // out.itemsize
        for start in range(0, _longest(parts), length):
            cut = slice(start, start + length)
            memories = self._next()
            for rank in self._others:
                self._in_slot(memories[self._rank], rank, parts[rank][cut])[...] = parts[rank][cut]
            yield from self.barrier(words)
            self._reduce(memories, parts[self._rank][cut], out[cut], reduction)

    def all_gather(self, words: str, parts: Arrays) -> Steps[None]:
        """Fill each part with the data of its rank."""
        for start in range(0, _longest(parts), self._piece_bytes):
            pieces = [part[start : start + self._piece_bytes] for part in parts]
            memories = self._next()
            own = pieces[self._rank]
            memories[self._rank][: len(own)] = own
            yield from self.barrier(words)
            _copy((pieces[rank], memories[rank][: len(pieces[rank])]) for rank in self._others)

    def all_to_all(self, words: str, outgoing: Arrays, incoming: Arrays) -> Steps[None]:
        """Fill `incoming[q]` with the array that rank q has for this one in `outgoing`.

        Raises CommunicationError on all ranks if one expects another length.
        """
        self._next()
        sizes = np.array([[len(part) for part in parts] for parts in (outgoing, incoming)])
        rows = [memory[: sizes.nbytes].view(sizes.dtype).reshape(sizes.shape) for memory in self._bytes[self._turn]]
        rows[self._rank][...] = sizes
        yield from self.barrier(words)
        longest = check_sizes(np.stack(rows))
        incoming[self._rank][...] = outgoing[self._rank]
        for start in range(0, longest, self._slot):
            cut = slice(start, start + self._slot)
            memories = self._next()
            for rank in self._others:
                self._in_slot(memories[self._rank], rank, outgoing[rank][cut])[...] = outgoing[rank][cut]
            yield from self.barrier(words)
            _copy(
                (incoming[rank][cut], self._in_slot(memories[rank], self._rank, incoming[rank][cut]))
                for rank in self._others
            )

    def _short_arrays(self, like: Array) -> list[Array]:
        """An array in the next memory of each rank, with length and dtype of `like`; created once."""
        memories = self._next()
        key = self._turn, like.nbytes, like.dtype
        if key not in self._short:
            self._short[key] = [memory[: like.nbytes].view(like.dtype) for memory in memories]
        return self._short[key]

    def _next(self) -> list[Array]:
        """Memories of all ranks that are no longer in use."""
        self._turn = 1 - self._turn
        return self._memories[self._turn]

    def _reduce(self, memories: list[Array], own: Array, out: Array, reduction: NodeReduction) -> None:
        """Combine the data that all ranks have for this one into `out`; `own` is its own part.

        The other parts are in the slot of this rank.
        """
        sources = [self._in_slot(memory, self._rank, own) for memory in memories]
        total, sources[self._rank] = sources[self._rank], own
        reduction.reduce(sources, total, [out])

    def _in_slot(self, memory: Array, rank: int, like: Array) -> Array:
        """The data for `rank` in the memory of a rank, with length and dtype of `like`."""
        start = rank * self._slot
        return memory[start : start + like.nbytes].view(like.dtype)


def check_sizes(sizes: np.ndarray) -> int:
    """The largest number of bytes that a rank sends to another. `sizes`: (ranks, 2, ranks) integers.

    [rank, 0, q] is what a rank sends to q, and [rank, 1, q] what it expects from q.

    Raises CommunicationError if these numbers differ.
    """
    sent, expected = sizes[:, 0], sizes[:, 1].T
    differ = np.argwhere(sent != expected)
    if len(differ):
        source, dest = differ[0]
        raise CommunicationError(
            f"rank {source} has {sent[source, dest]} bytes for rank {dest}, which expects {expected[source, dest]}"
        )
    return int(sent.max())


def _longest(parts: Arrays) -> int:
    return max(1, *map(len, parts))


def _copy(pairs: Iterable[tuple[Array, Array]]) -> None:
    for into, source in pairs:
        into[...] = source
