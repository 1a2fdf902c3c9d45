"""The positions of the records in a CSV file, found without parsing the file; and their cells."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from hpctrain.base.text import SAVE_AS_UTF_8
from hpctrain.data.order import Indices
from hpctrain.data.sources.catalog import Catalog, changed_file, note_progress
from hpctrain.data.sources.files import release_pages
from hpctrain.data.sources.source import by_piece
from hpctrain.errors import DataError

_BLOCK_BYTES = 2**20
_LINE = re.compile(rb"[^\n]*\n|[^\n]+")
_HEAD_BYTES = 2**20
_LEAST_RECORDS = 20
_NEWLINE, _RETURN, _QUOTE = b'\n\r"'


class CsvIndex:
    """The records of a file; by default without empty ones.

    It keeps two numbers for each block of about a MiB, and searches a block again when its records are needed.
    """

    def __init__(
        self, content: np.ndarray, delimiter: str, name: str, skipped: int, catalog: Catalog, row_width: int = 0
    ) -> None:
        """`content`: (bytes,) uint8, the file after `skipped` lines. Raises DataError if a quote is not closed.

        `row_width`: the number of columns, if empty rows are records too.
        """
        self._row_width = row_width
        self._content, self.delimiter, self._name, self._skipped = content, delimiter, name, skipped
        self._latest: tuple[int, tuple[Indices, Indices, int]] | None = None
        self._offsets, self._bounds, self.has_blank_lines = catalog.get("blocks", self._find_blocks)
        if len(content) != self._offsets[-1]:
            raise changed_file(name, f"{len(content):,} bytes of text", f"{self._offsets[-1]:,}")

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def with_empty_rows(self, first: int, width: int, catalog: Catalog, *, at_end: bool) -> CsvIndex:
        """The index of the records from number `first` on, and of the empty rows of a table of this width among them.

        `at_end`: also of those below the last record.
        """
        start = int(self._spans(np.array([first - 1]))[1][0]) if first else 0
        stop = len(self._content)
        if not at_end:
            stop = int(self._spans(np.array([len(self) - 1]))[1][0]) if len(self) else 0
        skipped = self._skipped + line_of(self._content, start) - 1
        return CsvIndex(self._content[start:stop], self.delimiter, self._name, skipped, catalog, width)

    def blank_records(self) -> Indices:
        """The numbers of the records without a value. Reads the whole file."""
        parts = [
            number + np.flatnonzero(_are_blank(self._content, starts, stops, self.delimiter))
            for number, starts, stops in self._blocks_from(0)
        ]
        return np.concatenate([np.empty(0, np.int64), *parts])

    def text(self, records: Indices) -> bytes:
        """The records with these ascending numbers, joined."""
        starts, stops = self._spans(records)
        if (starts[1:] == stops[:-1]).all():
            starts, stops = starts[:1], stops[-1:]
        text = b"".join(self._slices(starts, stops))
        release_pages(self._content[: stops.max(initial=0)])
        return text

    def texts(self, records: Indices) -> Iterator[bytes]:
        """Each of the records with these ascending numbers."""
        return self._slices(*self._spans(records))

    def cells(self, records: Indices) -> list[list[str]]:
        """The cells of the records with these ascending numbers. Raises DataError with the line."""
        with suppress(UnicodeDecodeError, csv.Error):
            parsed = self._parse(records)
            if len(parsed) == len(records):
                return parsed
        for record in records:  # find the record
            try:
                self._parse(np.array([record]))
            except UnicodeDecodeError:  # the file has changed since it was opened
                raise DataError(f"{self._name}, line {self.line(record):,} is not UTF-8: {SAVE_AS_UTF_8}") from None
            except csv.Error as error:
                is_return = "new-line" in str(error)
                problem = "a carriage return (CR) stands inside a value" if is_return else str(error)
                raise DataError(f"{self._name}, line {self.line(record):,}: not readable as CSV: {problem}") from None
        raise AssertionError("records that can be read one by one can be read together")

    def head(self, first: int, most: int) -> np.ndarray:
        """The numbers of up to `most` records from number `first` on; fewer if they are very long."""
        records = np.arange(first, min(first + most, len(self)))
        _, stops = self._spans(records)
        fitting = int(np.searchsorted(stops, stops[0] + _HEAD_BYTES)) if len(stops) else 0
        return records[: max(fitting, _LEAST_RECORDS)]

    def containing(self, character: str, first: int, most: int) -> np.ndarray:
        """The numbers of up to `most` records with a character, from number `first` on."""
        found: list[int] = []
        for number, starts, stops in self._blocks_from(first):
            places = np.flatnonzero(self._content[starts[0] : stops[-1]] == ord(character)) + starts[0]
            found += (number + np.unique(starts.searchsorted(places, side="right") - 1)).tolist()
            if len(found) >= most:
                break
        return np.array(found[:most], np.int64)

    def count_closing(self, first: int, most: int) -> int:
        """How many delimiters, up to `most`, all records from number `first` on end with, ignoring blanks."""
        blanks = np.frombuffer(b" \t\r\n".replace(self.delimiter.encode(), b""), np.uint8)
        for _, _, last in self._blocks_from(first):
            for count in range(most):
                last = last - 1
                while (is_blank := np.isin(self._content[last], blanks)).any():
                    last = last - is_blank
                if (self._content[last] != ord(self.delimiter)).any():
                    most = count
                    break
            if not most:
                break
        return most

    def line(self, record: int) -> int:
        """The line of the file, from 1, at which a record begins.

        Reads the file up to there, so use it only for messages.
        """
        return line_of(self._content, int(self._spans(np.array([record]))[0][0])) + self._skipped

    def lines(self, records: Indices) -> list[int]:
        """The line of each of these ascending records, in a file that is small."""
        line_ends = np.flatnonzero(self._content == _NEWLINE)
        return [self._skipped + 1 + int(count) for count in line_ends.searchsorted(self._spans(records)[0])]

    def _parse(self, records: Indices) -> list[list[str]]:
        text = io.StringIO(self.text(records).decode(), newline="\n")
        reader = csv.reader(text, delimiter=self.delimiter, skipinitialspace=True, strict=True)
        return [cells for cells in reader if cells or self._row_width]

    def _slices(self, starts: Indices, stops: Indices) -> Iterator[bytes]:
        return (self._content[start:stop].tobytes() for start, stop in zip(starts, stops, strict=True))

    def _find_blocks(self) -> tuple[Indices, Indices, bool]:
        """The first byte and the first record of each block, with their totals; and whether any line is left out."""
        offsets, bounds = [0], [0]
        num_bytes = 0
        while offsets[-1] < len(self._content):
            starts, stops, end = self._search(offsets[-1])
            num_bytes += int((stops - starts).sum())
            offsets.append(end)
            bounds.append(bounds[-1] + len(starts))
        return np.array(offsets), np.array(bounds), num_bytes < offsets[-1]

    def _spans(self, records: Indices) -> tuple[Indices, Indices]:
        """The bytes at which records start, and stop after their line ends."""
        starts, stops = np.empty((2, len(records)), np.int64)
        for block, places, within in by_piece(records, self._bounds):
            all_starts, all_stops, end = self._search(offset := int(self._offsets[block]))
            expected = self._bounds[block + 1] - self._bounds[block], self._offsets[block + 1]
            if (len(all_starts), end) != expected:
                found = f"{len(all_starts):,} records from byte {offset:,} to {end:,}"
                raise changed_file(self._name, found, f"{expected[0]:,} up to byte {expected[1]:,}")
            starts[places], stops[places] = all_starts[within], all_stops[within]
        return starts, stops

    def _blocks_from(self, first: int) -> Iterator[tuple[int, Indices, Indices]]:
        """The records from number `first` on, block by block: the number of the first, their starts and stops."""
        for stop in self._bounds.tolist():
            if first < stop:
                yield first, *self._spans(np.arange(first, stop))
                first = stop

    def _search(self, offset: int) -> tuple[Indices, Indices, int]:
        """Starts and stops of the records in the block that begins at this byte, and its end."""
        if (latest := self._latest) and latest[0] == offset:
            return latest[1]
        note_progress()
        ends = _ends_outside_quotes(self._content[offset:], self.delimiter)
        stops = offset + ends if len(ends) else np.fromiter(self._ends_as_read(offset), np.int64)
        starts = np.concatenate([[offset], stops[:-1]])
        is_full = ~_are_blank(self._content, starts, stops, self.delimiter)
        if self._row_width:
            for record in np.flatnonzero(~is_full):  # a blank line is a row only in a table of one column
                line = self._content[starts[record] : stops[record]]
                is_full[record] = self._row_width == 1 or ord(self.delimiter) in line
        found = starts[is_full], stops[is_full], int(stops[-1])
        release_pages(self._content[max(offset - _BLOCK_BYTES, 0) : offset])
        self._latest = offset, found
        return found

    def _ends_as_read(self, offset: int) -> Iterator[int]:
        """The ends of a block's records by Python's csv module, which is slower, but accepts `3" pipe`."""
        read = end = offset

        def lines() -> Iterator[str]:
            nonlocal read
            for line in _LINE.finditer(self._content.data, offset):
                read = line.end()
                yield str(line[0], "latin-1")

        try:
            for _ in csv.reader(lines(), delimiter=self.delimiter, skipinitialspace=True, strict=True):
                yield (end := read)
                if end - offset >= _BLOCK_BYTES:
                    return
        except csv.Error as error:
            problem = "a quote is opened and not closed" if "end of data" in str(error) else str(error)
            line = self._skipped + line_of(self._content, end)
            raise DataError(f"{self._name}, line {line:,}: not readable as CSV: {problem}") from error


def without_lines(content: np.ndarray, num_lines: int) -> np.ndarray:
    """The text after its first lines."""
    while num_lines and len(content):
        breaks = np.flatnonzero(content[:_BLOCK_BYTES] == _NEWLINE)[:num_lines]
        num_lines -= len(breaks)
        content = content[_BLOCK_BYTES if num_lines else breaks[-1] + 1 :]
    return content


def _ends_outside_quotes(content: np.ndarray, delimiter: str) -> np.ndarray:
    """The line ends in the first block that follow an even number of quotes; none unless these enclose whole values."""
    line = _LINE.match(content.data, _BLOCK_BYTES)
    block = content[: line.end()] if line else content
    ends = np.append(np.flatnonzero(block[:-1] == _NEWLINE) + 1, len(block))
    if b'"' not in block.tobytes():  # faster than a comparison of arrays
        return ends
    quotes = np.flatnonzero(block == _QUOTE)
    ends = ends[quotes.searchsorted(ends) % 2 == 0]
    return ends if len(ends) and _are_around_values(block, quotes[quotes < ends[-1]], delimiter) else ends[:0]  # type: ignore[no-any-return,unused-ignore]


def _are_blank(content: np.ndarray, starts: np.ndarray, stops: np.ndarray, delimiter: str) -> np.ndarray:
    """Which records contain only blanks and delimiters, such as the empty rows written by spreadsheets."""
    head = content[starts]
    is_blank = (head == _NEWLINE) | ((stops - starts <= 2) & (head == _RETURN))
    nothing = f"{delimiter} \t\r\n".encode()
    is_nothing = np.bincount([*nothing], minlength=256) > 0
    may_be = np.flatnonzero(is_nothing[head] & ~is_blank)
    for place in ((starts + stops) // 2, stops - 1):  # these quick checks avoid nearly all slow ones below
        may_be = may_be[is_nothing[content[place[may_be]]]]
    for record in may_be:
        is_blank[record] = not content[starts[record] : stops[record]].tobytes().strip(nothing)
    return np.asarray(is_blank)


def _are_around_values(content: np.ndarray, quotes: np.ndarray, delimiter: str) -> bool:
    """Whether pairs of quotes enclose whole values or, doubled, are inside one."""
    neighbours = np.concatenate([quotes[::2] - 1, quotes[1::2] + 1])
    return not content.take(neighbours, mode="clip").tobytes().translate(None, f'{delimiter}\n\r"'.encode())


def line_of(content: np.ndarray, position: int) -> int:
    """The line, from 1, that contains the byte at a position."""
    blocks = (content[start:position][:_BLOCK_BYTES] for start in range(0, position, _BLOCK_BYTES))
    return 1 + sum(int(np.count_nonzero(block == _NEWLINE)) for block in blocks)
