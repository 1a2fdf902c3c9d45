"""`NodeCopy`: the bytes of a checkpoint in the shared memory of each node, from their verification until their use.

A checkpoint is verified before the model exists, so nobody knows yet which rank needs which bytes:

    add        one rank reads a file, and leaves its content on its own node
    reserve    each rank names the spans that it will read
    exchange   nodes send each other the reserved blocks that they lack
    open       a rank reads them, at any time and without the others
    finish     a block is freed when the last rank of the node has finished with it

All files lie in one sparse file without a name, which ends with the processes. A table at its start counts each rank's
reservations of each block. A rank changes only its own row and reads only blocks that it has reserved, so no lock is
needed. What it has not reserved, it must read from the storage.
"""

from __future__ import annotations

import io
import mmap
import os
import weakref
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import accumulate, zip_longest
from typing import Any, BinaryIO, cast

import numpy as np

from hpctrain.base.formatting import size
from hpctrain.base.system_calls import FileMapping
from hpctrain.checkpoint.span_routes import FileSpan, Ranges, Transfers, rounds_of
from hpctrain.comm.available_memory import free_memory
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.shared_memory import common_file, map_untouched, whole_pages
from hpctrain.errors import SharedMemoryError
from hpctrain.layout.rank_group import RankGroup

_SHARE_OF_MEMORY = 0.25  # of what is free: the model is still to be created
_SMALLEST_BLOCK_BYTES = 2**16
_MOST_BLOCKS = 2**17  # beyond this they grow, so that the table stays small
_PIECE_BYTES = 2**22  # that are read or sent at a time


class NodeCopy:
    """Methods need no other rank unless they say so."""

    def __init__(
        self, comm: Communicator, node: Communicator, sizes: Mapping[str, int], readers: Mapping[str, int]
    ) -> None:
        """Reserves the files that this node reads, each under its name. Raises SharedMemoryError. All ranks.

        Args:
            comm: all ranks.
            node: those that share memory with this one.
            sizes: of the files, at most.
            readers: the rank that will `add` each file.
        """
        self._comm, self._readers, self._local_rank = comm, readers, node.rank
        self._ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        self._node = node.gather_objects(comm.rank)
        self._block_bytes = _SMALLEST_BLOCK_BYTES * (1 + sum(sizes.values()) // (_SMALLEST_BLOCK_BYTES * _MOST_BLOCKS))
        edges = [0, *accumulate(-(-length // self._block_bytes) for length in sizes.values())]
        self._blocks = dict(zip(sizes, map(slice, edges, edges[1:]), strict=True))
        self._sizes = sizes
        self._table_bytes = whole_pages(4 * node.size * edges[-1] + 1)
        self._reserved: defaultdict[Hashable, list[slice]] = defaultdict(list)
        self._process = os.getpid()
        self._problem = ""
        own_files = [file for file in sizes if readers[file] in self._node]
        own_bytes = sum(sizes[file] for file in own_files)
        self._smallest_node = min(self._ranks.collect(lambda: self._create(node, edges[-1], own_bytes)))
        for file in own_files:
            self.reserve(file, [FileSpan(file, 0, sizes[file])])

    def _create(self, node: Communicator, num_blocks: int, num_bytes: int) -> int:
        """Returns the number of ranks that share it."""
        self._descriptor = common_file(node, "a checkpoint")
        self._close = weakref.finalize(self, os.close, self._descriptor)
        self._check_room(num_bytes)
        try:
            os.posix_fallocate(self._descriptor, 0, self._table_bytes)
            os.ftruncate(self._descriptor, self._table_bytes + num_blocks * self._block_bytes)
            table = map_untouched(self._descriptor, self._table_bytes).view(np.int32)
        except OSError as error:
            raise SharedMemoryError(f"rank {self._comm.rank} gets no shared memory: {error.strerror}") from None
        self._counts = table[: node.size * num_blocks].reshape(node.size, num_blocks)
        return node.size

    def _check_room(self, num_bytes: int) -> None:
        if self._local_rank == 0 and num_bytes and num_bytes > (spare := _SHARE_OF_MEMORY * free_memory()):
            raise SharedMemoryError(
                f"the node of rank {self._comm.rank} needs {size(num_bytes)} to keep its part, and can spare "
                f"{size(spare)}"
            )

    def _offset(self, file: str) -> int:
        return int(self._table_bytes + self._blocks[file].start * self._block_bytes)

    def _blocks_of(self, span: FileSpan) -> slice:
        first = self._blocks[span.file].start
        return slice(first + span.start // self._block_bytes, first + -(-span.stop // self._block_bytes))

    def add(self, file: str, position: int, content: memoryview) -> None:
        """Store bytes of a file."""
        offset = self._offset(file) + position
        try:  # written, not mapped: a full /dev/shm is then an error, not a SIGBUS
            while content and not self._problem:
                written = os.pwrite(self._descriptor, content, offset)
                content, offset = content[written:], offset + written
        except OSError as error:
            self._problem = f"rank {self._comm.rank} gets no shared memory: {error.strerror}"

    def check(self) -> None:
        """Raise SharedMemoryError if some rank could not `add` its bytes. All ranks."""
        if problem := next(filter(None, self._comm.gather_objects(self._problem)), ""):
            raise SharedMemoryError(problem)

    def reserve(self, key: Hashable, spans: Iterable[FileSpan]) -> None:
        """Keep these spans for this rank until `finish(key)`. Those that other nodes have read need an `exchange`."""
        for blocks in map(self._blocks_of, spans):
            self._counts[self._local_rank, blocks] += 1
            self._reserved[key].append(blocks)

    def finish(self, key: Hashable) -> None:
        """End a reservation, if there is one."""
        if os.getpid() != self._process:  # the row of a forked process is that of its parent
            return
        for blocks in self._reserved.pop(key, ()):
            self._counts[self._local_rank, blocks] -= 1
            for first, end in _runs(~self._counts[:, blocks].any(axis=0)):
                self._free(blocks.start + first, blocks.start + end)

    def _free(self, first: int, end: int) -> None:
        offset, num_bytes = self._table_bytes + first * self._block_bytes, (end - first) * self._block_bytes
        if hasattr(mmap, "MADV_REMOVE"):  # without it, the memory is freed when all ranks have closed the file
            with suppress(OSError):
                FileMapping(self._descriptor, num_bytes, mmap.MAP_SHARED, offset).madvise(
                    mmap.MADV_REMOVE, 0, num_bytes
                )

    @property
    def num_bytes(self) -> int:
        """The memory that it takes on this node."""
        return os.fstat(self._descriptor).st_blocks * 512

    def close(self) -> None:
        """End all reservations. Closing alone would free nothing while a forked loader has the file open."""
        for key in [*self._reserved]:
            self.finish(key)
        self._close()

    def exchange(self, files: Sequence[str]) -> None:
        """Bring the reserved blocks of these files to each node. Raises SharedMemoryError. All ranks."""
        if len(self._node) == self._comm.size or not files:
            return
        self._comm.idle_barrier()  # all have reserved
        self._ranks.each(lambda: self._check_room(self._lacking_bytes(files)))
        # The ranks of a node divide the files, and each talks to the ranks that have its place on the other nodes.
        num_leaders = self._smallest_node
        own_files = files[self._local_rank :: num_leaders] if self._local_rank < num_leaders else []
        with closing(self._comm.split(self._local_rank, self._node[0])) as across:
            needs = {number: ranges for number, ranges in enumerate(map(self._lacking, own_files)) if ranges != ()}
            for transfers in rounds_of(across.rank, own_files, across.gather_objects(needs)):
                self._transfer(across, transfers)
            self.check()

    def _lacking(self, file: str) -> Ranges | None:
        """See `NodeNeeds`."""
        if self._readers[file] in self._node:
            return None
        runs, block = _runs(self._counts[:, self._blocks[file]].any(axis=0)), self._block_bytes
        return tuple((first * block, min(end * block, self._sizes[file])) for first, end in runs)

    def _lacking_bytes(self, files: Sequence[str]) -> int:
        if self._local_rank:
            return 0
        return sum(stop - start for file in files for start, stop in self._lacking(file) or ())

    def _transfer(self, across: Communicator, transfers: Transfers) -> None:
        """All ranks send and receive their n-th pieces before any later one, so they never wait in a circle."""
        outgoing, incoming = (zip_longest(*map(_pieces, by_node.values())) for by_node in transfers)
        for sent, awaited in zip_longest(outgoing, incoming, fillvalue=()):
            receivers = zip(transfers.outgoing, sent, strict=False)
            contents = {receiver: self._content(piece) for receiver, piece in receivers if piece}
            departures = [across.isend(content, receiver) for receiver, content in contents.items()]
            for sender, piece in zip(transfers.incoming, awaited, strict=False):
                if piece:
                    received = np.empty(piece.stop - piece.start, np.uint8)
                    across.recv(received, sender)
                    self.add(piece.file, piece.start, received.data)
            for departure in departures:
                departure.wait()

    def _content(self, piece: FileSpan) -> np.ndarray:
        content = np.zeros(piece.stop - piece.start, np.uint8)
        if not self._problem:  # else the piece may not have been stored, and `check` will raise
            _CopiedFile(self._descriptor, self._offset(piece.file) + piece.start, len(content)).readinto(content)
        return content

    def has(self, span: FileSpan) -> bool:
        """Whether this rank may read a span."""
        if span.file not in self._blocks or os.getpid() != self._process:
            return False
        return bool(self._counts[self._local_rank, self._blocks_of(span)].all())

    def open(self, file: str, num_bytes: int) -> BinaryIO:
        """A file of this size, of which only the spans that this rank `has` may be read."""
        return cast(BinaryIO, _CopiedFile(self._descriptor, self._offset(file), num_bytes))


class _CopiedFile(io.RawIOBase):
    """Reads, since a mapping takes longer, and would count for `ulimit -v` and for the size of the process."""

    def __init__(self, descriptor: int, offset: int, num_bytes: int) -> None:
        self._descriptor, self._offset, self._size = descriptor, offset, num_bytes
        self._position = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        wanted = np.frombuffer(buffer, np.uint8)[: max(0, self._size - self._position)]
        for start in range(0, len(wanted), _PIECE_BYTES):
            os.preadv(
                self._descriptor, [wanted[start : start + _PIECE_BYTES].data], self._offset + self._position + start
            )
        self._position += len(wanted)
        return len(wanted)


def _runs(flags: np.ndarray | np.bool_) -> list[list[int]]:
    """The start and the end of each run of true values."""
    runs: list[list[int]] = np.flatnonzero(np.diff(flags, prepend=False, append=False)).reshape(-1, 2).tolist()
    return runs


def _pieces(spans: Iterable[FileSpan]) -> Iterator[FileSpan]:
    for span in spans:
        for start in range(span.start, span.stop, _PIECE_BYTES):
            yield FileSpan(span.file, start, min(start + _PIECE_BYTES, span.stop))
