"""The positions of the records in a CSV file, found without parsing the file."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.errors import DataError

_BLOCK_BYTES = 4 * 2**20
_HEAD_BYTES = 2**20
_LEAST_RECORDS = 20
_NEWLINE, _RETURN, _QUOTE = b'\n\r"'


@dataclass(frozen=True)
class CsvIndex:
    """The records of a file, without empty ones.

    Attributes:
        content: (bytes,) uint8, the file, mapped or in memory.
        starts, stops: (records,) int64; record k, including its line end, is `content[starts[k]:stops[k]]`.
        skipped: lines of the file before `content`.
    """

    content: np.ndarray
    starts: np.ndarray
    stops: np.ndarray
    skipped: int = 0

    @classmethod
    def of(cls, content: np.ndarray, delimiter: str, name: str, skipped: int = 0) -> CsvIndex:
        """Index the text of a file. A line break inside quotes (after an odd number of quotes) does not end a record.

        If there are quotes that do not enclose whole values (`3" pipe`), Python's csv module finds the ends of records,
        which is slower. Raises DataError, with `name` and the line, if a quote is not closed.
        """
        ends, quotes = _line_ends(content)
        if len(quotes) and not _are_around_values(content, quotes, delimiter):
            ends = np.fromiter(_ends_as_read(content, delimiter, name, skipped), np.int64)
        if not len(ends) or ends[-1] < len(content):
            ends = np.append(ends, len(content))
        starts = np.concatenate([[0], ends[:-1]])
        full = ends > starts
        starts, ends = starts[full], ends[full]
        is_blank = _are_blank(content, starts, ends, delimiter)
        return cls(content, starts[~is_blank], ends[~is_blank], skipped)

    def __len__(self) -> int:
        return len(self.starts)

    def text(self, records: Indices) -> bytes:
        """The records with these ascending numbers, joined."""
        starts, stops = self.starts[records], self.stops[records]
        if len(records) and (starts[1:] == stops[:-1]).all():
            return self.content[starts[0] : stops[-1]].tobytes()
        bounds = zip(starts.tolist(), stops.tolist(), strict=True)
        return b"".join(self.content[start:stop].tobytes() for start, stop in bounds)

    def head(self, first: int, most: int) -> np.ndarray:
        """The numbers of up to `most` records from number `first` on; fewer if they are very long."""
        stops = self.stops[first : first + most]
        fitting = int(np.searchsorted(stops, stops[0] + _HEAD_BYTES)) if len(stops) else 0
        return np.arange(first, first + min(max(fitting, _LEAST_RECORDS), len(stops)))

    def containing(self, character: str, first: int, most: int) -> np.ndarray:
        """The numbers of up to `most` records with a character, from number `first` on."""
        begin = int(self.starts[first]) if first < len(self) else len(self.content)
        for start in range(begin, len(self.content), _BLOCK_BYTES):
            places = np.flatnonzero(self.content[start : start + _BLOCK_BYTES] == ord(character)) + start
            if len(places):
                return np.unique(np.searchsorted(self.starts, places, side="right") - 1)[:most]
        return np.empty(0, np.int64)

    def all_end_with(self, delimiter: str, first: int) -> bool:
        """Whether all records from number `first` on end with the delimiter, ignoring blanks and line ends."""
        blanks = np.frombuffer(b" \t\r\n".replace(delimiter.encode(), b""), np.uint8)
        last = self.stops[first:] - 1
        while (is_blank := np.isin(self.content[last], blanks)).any():
            last = last - is_blank
        return bool((self.content[last] == ord(delimiter)).all())

    def line(self, record: int) -> int:
        """The line of the file, from 1, at which a record begins.

        Reads the file up to there, so use it only for messages.
        """
        return line_of(self.content, int(self.starts[record])) + self.skipped


def without_lines(content: np.ndarray, num_lines: int) -> np.ndarray:
    """The text after its first lines."""
    while num_lines and len(content):
        breaks = np.flatnonzero(content[:_BLOCK_BYTES] == _NEWLINE)[:num_lines]
        num_lines -= len(breaks)
        content = content[_BLOCK_BYTES if num_lines else breaks[-1] + 1 :]
    return content


def _line_ends(content: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Positions of line ends outside quotes, and positions of quotes: int64."""
    ends, places, is_open = [np.empty(0, np.int64)], [np.empty(0, np.int64)], 0
    for start in range(0, len(content), _BLOCK_BYTES):
        block = content[start : start + _BLOCK_BYTES]
        breaks = np.flatnonzero(block == _NEWLINE)
        is_quote = block == _QUOTE
        if is_open or is_quote.any():
            before = is_open + np.cumsum(is_quote, dtype=np.int64)
            breaks = breaks[before[breaks] % 2 == 0]
            is_open = int(before[-1]) % 2
            places.append(np.flatnonzero(is_quote) + start)
        ends.append(breaks + start + 1)
    return np.concatenate(ends), np.concatenate(places)


def _are_blank(content: np.ndarray, starts: np.ndarray, stops: np.ndarray, delimiter: str) -> np.ndarray:
    """Which records contain only blanks and delimiters, such as the empty rows written by spreadsheets."""
    head = content[starts]
    is_blank = (head == _NEWLINE) | ((stops - starts <= 2) & (head == _RETURN))
    nothing = f"{delimiter} \t\r\n".encode()
    may_be = ~is_blank
    for place in (starts, (starts + stops) // 2, stops - 1):  # three quick checks avoid nearly all slow ones below
        may_be &= np.isin(content[place], np.frombuffer(nothing, np.uint8))
    for record in np.flatnonzero(may_be):
        is_blank[record] = not content[starts[record] : stops[record]].tobytes().strip(nothing)
    return np.asarray(is_blank)


def _are_around_values(content: np.ndarray, quotes: np.ndarray, delimiter: str) -> bool:
    """Whether quotes are in pairs that enclose whole values or, doubled, are inside one."""
    if len(quotes) % 2:
        return False
    limits = np.frombuffer(f'{delimiter}\n\r"'.encode(), np.uint8)
    before, after = quotes[::2] - 1, quotes[1::2] + 1
    return bool(
        np.isin(content[before[before >= 0]], limits).all()
        and np.isin(content[after[after < len(content)]], limits).all()
    )


def _ends_as_read(content: np.ndarray, delimiter: str, name: str, skipped: int) -> Iterator[int]:
    """The ends of records according to Python's csv module, which accepts quotes inside unquoted values."""
    ends = np.append(np.flatnonzero(content == _NEWLINE) + 1, len(content)).tolist()
    lines = (content[start:stop].tobytes().decode("latin-1") for start, stop in zip([0, *ends], ends, strict=False))
    reader, read = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True), 0
    try:
        for _ in reader:
            read = reader.line_num
            yield ends[read - 1]
    except csv.Error as error:
        problem = "a quote is opened and not closed" if "end of data" in str(error) else str(error)
        raise DataError(f"{name}, line {skipped + read + 1:,}: not readable as CSV: {problem}") from error


def line_of(content: np.ndarray, position: int) -> int:
    """The line, from 1, that contains the byte at a position."""
    return int((content[:position] == _NEWLINE).sum()) + 1
