"""Finds classic netCDF files that are cut short. The netCDF library reads their lost end as zeros.

The library does not say where in the file a variable lies, so the header is read here, by Unidata's "File Format
Specifications".
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from hpctrain.errors import DataError

_MAGIC = b"CDF"
# By the number of a type: byte, char, short, int, float, double, ubyte, ushort, uint, int64, uint64.
_BYTES_OF_TYPE = {1: 1, 2: 1, 3: 2, 4: 4, 5: 4, 6: 8, 7: 1, 8: 2, 9: 4, 10: 8, 11: 8}
_WORD_BYTES = 4


def is_classic(file: Path) -> bool:
    """Whether a netCDF file has one of the formats before netCDF-4."""
    with file.open("rb") as opened:
        return opened.read(len(_MAGIC)) == _MAGIC


def check_length(file: Path) -> None:
    """Raise DataError if a classic file, which the library could open, ends before its last value."""
    incomplete = f"{file} is incomplete: it has {file.stat().st_size:,} bytes"
    with file.open("rb") as opened:
        try:
            needed = _end_of_values(_Header(opened))
        except EOFError:
            raise DataError(f"{incomplete}, and ends within its header. Copy it again") from None
    if file.stat().st_size < needed:
        raise DataError(f"{incomplete}, but its variables need {needed:,}. Copy it again")


@dataclass(frozen=True)
class _Variable:
    """Where its values are. If it has the unlimited dimension, this describes its part of the first record."""

    offset: int
    num_bytes: int
    has_records: bool


def _end_of_values(header: _Header) -> int:
    num_records = header.count()
    dimensions = [*header.dimensions()]
    header.skip_attributes()
    variables = [*header.variables(dimensions)]

    ends = [variable.offset + variable.num_bytes for variable in variables if not variable.has_records]
    in_records = [variable for variable in variables if variable.has_records]
    if len(in_records) == 1:  # then the format has no padding between records
        record_bytes = in_records[0].num_bytes
    else:
        record_bytes = sum(_padded(variable.num_bytes) for variable in in_records)
    if num_records:
        ends += [variable.offset + (num_records - 1) * record_bytes + variable.num_bytes for variable in in_records]
    return max(ends, default=0)


def _padded(num_bytes: int) -> int:
    return num_bytes + -num_bytes % _WORD_BYTES


class _Header:
    """Reads the parts of a header, which must be asked for in their order. Raises EOFError at the end of the file."""

    def __init__(self, opened: BinaryIO) -> None:
        self._opened = opened
        opened.seek(len(_MAGIC))
        version = self._integer(1)
        self._count_bytes = 8 if version == 5 else 4
        self._offset_bytes = 4 if version == 1 else 8

    def count(self) -> int:
        return self._integer(self._count_bytes)

    def dimensions(self) -> Iterator[int]:
        """Their lengths; that of the unlimited one is 0."""
        for _ in range(self._length_of_list()):
            self._skip_name()
            yield self.count()

    def skip_attributes(self) -> None:
        for _ in range(self._length_of_list()):
            self._skip_name()
            item_bytes = self._item_bytes()
            self._skip(self.count() * item_bytes)

    def variables(self, dimensions: list[int]) -> Iterator[_Variable]:
        for _ in range(self._length_of_list()):
            self._skip_name()
            shape = [dimensions[self.count()] for _ in range(self.count())]
            self.skip_attributes()
            num_bytes = self._item_bytes() * math.prod(length for length in shape if length)
            self.count()  # its size, which is padded, and wrong beyond 4 GiB
            yield _Variable(self._integer(self._offset_bytes), num_bytes, has_records=0 in shape)

    def _length_of_list(self) -> int:
        self._integer(_WORD_BYTES)  # the kind of list
        return self.count()

    def _item_bytes(self) -> int:
        return _BYTES_OF_TYPE[self._integer(_WORD_BYTES)]

    def _skip_name(self) -> None:
        self._skip(self.count())

    def _skip(self, num_bytes: int) -> None:
        self._opened.seek(_padded(num_bytes), os.SEEK_CUR)

    def _integer(self, num_bytes: int) -> int:
        stored = self._opened.read(num_bytes)
        if len(stored) < num_bytes:
            raise EOFError
        return int.from_bytes(stored, "big")
