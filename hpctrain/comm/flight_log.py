"""The format of a flight recorder's file, and how to read it.

    header     256 bytes          rank, number of ranks, process, host, and the offset of its clock from the time of day
    records    256 x 192 bytes    a ring: the newest overwrites the oldest

A record has its running number, its number among the collectives of its group, bytes, peer, start, end and five texts.
Numbers have the byte order of the machine that wrote them.

The copy of a node's records has its own mark and its time, and then such files of its ranks in one stream of zlib.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path

from hpctrain.comm.rank_ranges import ranges, runs_in
from hpctrain.errors import InputError

NUM_RECORDS = 256
HEADER = struct.Struct("=8sqqqd64s")
RECORD = struct.Struct("=qqqqdd144s")  # `_WORDS_BYTES` at its end
HEADER_BYTES = 256
END_OFFSET = 40  # offset of the end time in a record
FILE_BYTES = HEADER_BYTES + NUM_RECORDS * RECORD.size
MAGIC = b"HPCFLT1\n"
_COPY_HEADER = struct.Struct("=8sd")
_COPY_MAGIC = b"HPCFLN1\n"
_MOST_RANKS, _MOST_RANKS_OF_A_NODE = 2**20, 4096  # as in job/limits.py
_MOST_SECONDS = 1e11  # since 1970

OPEN, UNDER_WAY = 0.0, -1.0
"""Replace the end time: the rank is inside the call; the rank has started the operation and continues meanwhile."""

NOBODY = -1
"""The peer if there is none."""

TRAINING = " (training)"
"""Suffix of a group name: the record is a part of a training step, and its number is that of the step."""

NO_BATCH = "uneven()"
"""The part of a training step in which a rank without further batches waits for those that have some."""

_BITS = {"bool": 8, "complex64": 64, "complex128": 128}
_SEPARATOR = "\t"
_WORDS_BYTES = 144
_LONGEST_WORDS = (8, 12, 40, 56)  # letters, of the fields of `words_of` behind the name, which gets what they leave
_LONGEST_RANGES = 28
_AND_MORE = ",..."


@dataclass(frozen=True)
class Record:
    """One operation of one rank.

    Attributes:
        index: running number on this rank, from 1.
        number: among the collectives of the group, from 1 and the same on all its ranks; 0 for other operations.
        num_bytes: of this rank's array.
        peer: root of a collective, or the other rank of a message, in the group; `NOBODY` if there is none.
        started, ended: seconds since 1970 by the clock of the rank; `OPEN` or `UNDER_WAY` instead of the end.
        name, op, dtype: e.g. "all_reduce", "sum", "float32"; empty if there is none.
        group: its ranks in the world as written by `rank_ranges.ranges`, with "#2" for the second group of the same
            ranks.
        site: file and line that called the group.
    """

    index: int
    number: int
    num_bytes: int
    peer: int
    started: float
    ended: float
    name: str
    op: str
    dtype: str
    group: str
    site: str

    @property
    def what(self) -> str:
        """For example "all_reduce(sum) of float32 x 10"."""
        words = self.name + (f"({self.op})" if self.op else "")
        if self.dtype:
            words += f" of {self.dtype} x {self.num_bytes // _itemsize(self.dtype)}"
        if self.peer != NOBODY:
            words += f", {'to' if 'send' in self.name or self.op else 'from'} rank {self.peer}"
        return words

    @property
    def form(self) -> tuple[str, bool]:
        """The collective, and whether it is asynchronous: "all_reduce_async", and then "wait for all_reduce"."""
        name = self.name.removeprefix("wait for ").removesuffix("_async")
        return name, name != self.name

    @property
    def collective(self) -> tuple[str, int, str, str]:
        """What the records of one collective have in common on all its ranks."""
        return self.group, self.number, self.name, self.op

    def meets(self, other: Record) -> bool:
        """Whether two records, of different ranks, belong to the same collective."""
        return self.collective == other.collective

    @property
    def is_on_device(self) -> bool:
        """Whether it is an operation of a `DeviceTransport`, which nothing has compared with those of other ranks."""
        return self.name.startswith("device ")

    @property
    def is_training(self) -> bool:
        """Whether it is a part of a training step; `number` is then the number of the step."""
        return self.group.endswith(TRAINING)

    @property
    def words(self) -> str:
        """The operation with its number, group and position in the program."""
        counted = "step" if self.is_training else "call"
        ordinal = f"{counted} {self.number} of" if self.number else "in the group of"
        return f"{self.what}, {ordinal} ranks {self.group.removesuffix(TRAINING)}, {self.site}"


@dataclass(frozen=True)
class FlightLog:
    """The records of one rank, oldest first."""

    rank: int
    size: int
    pid: int
    host: str
    records: list[Record]
    copied: float = 0.0  # when they were copied from their node; 0: the rank writes this file itself


def label(members: Iterable[int], ordinal: int) -> str:
    """The name of a group: its ranks in the world, and an ordinal from the second group of the same ranks on."""
    words = ranges(members)
    if len(words) > _LONGEST_RANGES:
        words = words[: words.rindex(",", 0, _LONGEST_RANGES)] + _AND_MORE
    return words if ordinal == 1 else f"{words} #{ordinal}"


def in_group(rank: int, label: str) -> bool:
    """Whether a rank of the world may be in the group of this name. Long names are cut, so the answer can be unsure."""
    return is_cut(label) or any(rank in run for run in _members(label))


@lru_cache(maxsize=8)  # a report asks for every rank
def _members(label: str) -> list[range]:
    try:
        return [*runs_in(label.partition(" ")[0])]
    except ValueError:  # damaged, or read while it was written
        return [range(_MOST_RANKS)]


def is_cut(label: str) -> bool:
    """Whether the name of a group does not list all of its ranks, so that several groups may have it."""
    return label.partition(" ")[0].endswith(_AND_MORE)


def words_of(name: str, op: str, dtype: str, group: str, site: str) -> bytes:
    """The texts of a record. Of a call site that is too long the end is kept, of other texts the beginning."""
    fields = (op, dtype, group, site[-_LONGEST_WORDS[-1] :])
    others = "".join(_SEPARATOR + word[:length] for word, length in zip(fields, _LONGEST_WORDS, strict=True))
    return (name[: _WORDS_BYTES - len(others)] + others).encode()[:_WORDS_BYTES]


def decode(memory: bytes | bytearray | memoryview) -> FlightLog:
    """The log in the memory of a recorder that may still be writing. Raises InputError if it holds something else."""
    if len(memory) != FILE_BYTES or bytes(memory[: len(MAGIC)]) != MAGIC:
        raise InputError("it is no flight record")
    _, rank, size, pid, clock, host = HEADER.unpack_from(memory)
    records = [_record(fields, clock) for fields in RECORD.iter_unpack(memory[HEADER_BYTES:]) if fields[0]]
    return FlightLog(rank, size, pid, _text(host), sorted(records, key=lambda record: record.index))


def decode_record(record: bytes, clock: float) -> Record:
    """One record of a recorder whose clock has this offset."""
    return _record(RECORD.unpack(record), clock)


def encode_copy(memories: Iterable[memoryview], moment: float) -> bytes:
    """The copy of the recorders of a node."""
    return _COPY_HEADER.pack(_COPY_MAGIC, moment) + zlib.compress(b"".join(memories), 1)


def read(path: Path) -> FlightLog:
    """The first log of `read_all`."""
    return next(read_all(path))


def read_all(path: Path) -> Iterator[FlightLog]:
    """The logs in the file of a rank or a node. Raises InputError if it cannot be read or holds something else."""
    try:
        content = path.read_bytes()
        if not content.startswith(_COPY_MAGIC):
            yield _checked(decode(content))
            return
        moment, stream = _COPY_HEADER.unpack_from(content)[1], zlib.decompressobj()
        joined = stream.decompress(content[_COPY_HEADER.size :], _MOST_RANKS_OF_A_NODE * FILE_BYTES + 1)
        if not stream.eof:
            raise InputError(f"it is truncated, or has more than {_MOST_RANKS_OF_A_NODE:,} ranks")
        for start in range(0, len(joined) or 1, FILE_BYTES):
            yield _checked(replace(decode(joined[start : start + FILE_BYTES]), copied=moment))
    except OSError as error:
        raise InputError(f"{path} cannot be read: {error.strerror}") from error
    except (InputError, struct.error, zlib.error) as error:
        raise InputError(f"{path} cannot be read: {error}") from error


def _checked(log: FlightLog) -> FlightLog:
    if not 0 <= log.rank < log.size <= _MOST_RANKS:
        raise InputError(f"it is damaged: it claims to be of rank {log.rank:,} of {log.size:,}")
    if not abs(log.copied) < _MOST_SECONDS or not all(
        abs(record.started) + abs(record.ended) < _MOST_SECONDS for record in log.records
    ):
        raise InputError("it is damaged: it has an impossible time")
    return log


def _record(fields: tuple[int, int, int, int, float, float, bytes], clock: float) -> Record:
    index, number, num_bytes, peer, started, ended, words = fields
    texts = (_text(words).split(_SEPARATOR) + [""] * 5)[:5]
    return Record(index, number, num_bytes, peer, started + clock, ended + clock if ended > 0 else ended, *texts)


def _text(field: bytes) -> str:
    return field.rstrip(b"\0").decode(errors="replace")


def _itemsize(dtype: str) -> int:
    """Size in bytes of a dtype of NumPy or torch, computed from the number of bits in its name."""
    digits = "".join(filter(str.isdecimal, dtype)) or "8"
    return max(1, _BITS.get(dtype, int(digits)) // 8)
