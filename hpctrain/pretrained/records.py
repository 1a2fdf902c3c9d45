"""Reads the records of a corpus: JSON Lines, Parquet, CSV, CoNLL or plain text, in blocks that ranks can divide."""

from __future__ import annotations

import bz2
import csv
import gzip
import json
import lzma
import re
import sysconfig
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import Any

from hpctrain.base.text import TextError, decode_lines
from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.data.sources.csv_quotes import NUM_SAMPLED_RECORDS, quoted_columns, stored_cells
from hpctrain.data.sources.files import HIDDEN, FolderListing, Place, list_folder, listing_of, parts_below, place_of
from hpctrain.data.sources.stdlib import library_files
from hpctrain.errors import DataError
from hpctrain.job.pretrained import ENDINGS
from hpctrain.pretrained import conll

_BLOCK_RECORDS, _BLOCK_CHARACTERS = 256, 2**18
_JUDGED_LINES = 500
_UNPACK: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh91AY": bz2.open, b"\xfd7zXZ": lzma.open}
_QUOTED = re.compile(r'"[^"]*(""[^"]*)*"')

Lines = Iterator[tuple[int, str]]  # each with its number


@dataclass(frozen=True)
class CorpusRecord:
    """A line, a row, or a piece of a text.

    Attributes:
        place: its file and line, for messages.
        content: its fields; or their JSON, which only the rank that needs them parses.
        file: that of an image.
    """

    place: str
    content: Any
    file: Place | None = None

    def fields(self) -> dict[str, Any]:
        """Raises DataError."""
        try:
            found = json.loads(self.content) if isinstance(self.content, str) else self.content
        except (ValueError, RecursionError) as error:
            raise DataError(
                f"{self.place} is not JSON ({getattr(error, 'msg', 'too large')}): write one object in each line, "
                f"not {self.content.strip():.60}"
            ) from None
        if not isinstance(found, dict):
            raise DataError(f'{self.place} is {found!r:.60}, but must be an object, such as {{"text": "..."}}')
        return found

    def field(self, fields: dict[str, Any], name: str, setting: str) -> Any:
        """Raises DataError if it is missing or null."""
        if fields.get(name) is None:
            found = "it is null" if name in fields else f"it has {', '.join(map(str, fields)) or 'none':.200}"
            if name not in fields and fields.get("") is not None:  # a spreadsheet pads a title with empty cells
                found += "; a column has no name, so the first line may be a title: remove that"
            raise DataError(f'{self.place} has no field "{name}" ({found}): correct the file, or set {setting}')
        return fields[name]

    def text(self, value: Any, name: str) -> str:
        """The value of this field. Raises DataError if it is something else."""
        if not isinstance(value, str):
            raise DataError(f'{self.place}: "{name}" is {value!r:.60}, but must be a text')
        return value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # JSON may hold half of an emoji


def listing_below(folder: Place, hidden: tuple[str, ...] = HIDDEN, *, legacy: bool = False) -> FolderListing:
    """Return `list_folder`; with data.legacy_records, without the files in linked or unreadable folders."""
    if legacy and isinstance(folder, Path):
        return listing_of(folder, sorted(path for path in folder.rglob("*") if path.is_file()), hidden)
    return list_folder(folder, hidden)


def source_of(path: str, default: str) -> str:
    """Return the format that the name of a file shows, or those of most files in a folder."""
    root = place_of(path)
    files = list_folder(root).files if root.is_dir() else [root]
    return max([default, *ENDINGS], key=lambda source: sum(_has_ending(file, source) for file in files))


def is_conll(path: str, source: str, encoding: str) -> bool:
    """Return whether a file with another ending is a CoNLL file, as train.txt often is. Raises DataError."""
    file = place_of(path)
    if source not in ("jsonl", "csv", "text") or file.is_dir():
        return False
    with reading(file):
        lines = islice(_numbered(file, encoding), _JUDGED_LINES)
        return conll.looks_like_conll(lines, is_only_choice=source == "jsonl" and not _has_ending(file, source))


def _has_ending(file: Place, source: str) -> bool:
    return any(ending in ENDINGS[source] for ending in Path(file.name.lower()).suffixes)


def corpus_files(
    source: str,
    path: str,
    held_out: str = "",
    *,
    legacy: bool = False,
    note: Callable[[str], None] = lambda remark: None,
) -> list[Place]:
    """The file, or those of this source in the folder. Raises DataError if there are none.

    `held_out`: the file or folder of test data, which is left out if it lies in that folder.
    `note` is told which files of a folder are read.
    """
    if source == "stdlib":
        folder = Path(sysconfig.get_path("stdlib"))
        return [folder / name for name in library_files(folder)]
    if not (root := place_of(path)).is_dir():
        return [root]
    listing = listing_below(root, legacy=legacy)
    visible = listing.files
    if held_out and not Path(path).resolve().is_relative_to(Path(held_out).resolve()):
        test_root = place_of(held_out)
        test_files = listing_below(test_root, legacy=legacy).files if test_root.is_dir() else [test_root]
        tests = {Path(str(file)).resolve() for file in test_files}
        visible = [file for file in visible if Path(str(file)).resolve() not in tests]
    files = [file for file in visible if source == "text" or _has_ending(file, source)]
    if not files and source == "conll":
        files = [file for file in visible if _has_ending(file, "text")]
    if not files:
        raise DataError(f"{path} has no {ENDINGS[source][0]} files: check data.path and data.source")
    if len(files) > 1:
        names = ", ".join("/".join(parts_below(root, file)) for file in files[:5]) + ", ..." * (len(files) > 5)
        note(f"{len(files):,} files of {path} are read as one corpus: {names}")
    for remark in replace(listing, files=visible).notes_on_rest(files):
        note(remark)
    return files


def blocks_of(
    source: str,
    files: Sequence[Place],
    *,
    by_line: bool,
    encoding: str = "",
    legacy: bool = False,
    legacy_files: bool = False,
    with_empty_rows: bool = False,
    note: Callable[[str], None] = lambda remark: None,
) -> Iterator[list[CorpusRecord]]:
    """The same on every rank. Raises DataError.

    Plain text has the field "text": a line, or else a piece of a file, with the fields "begins" and "ends".
    `encoding`, `legacy` and `legacy_files` are settings. `note` is told of each inferred quoting.
    `with_empty_rows`: those of a CSV file are records, except at its end, so that later ones keep their numbers.
    """
    for file in files:
        with reading(file):
            numbered = _numbered(file, encoding, newline="" if source == "csv" else None)
            if source in ("text", "stdlib") and not by_line:
                if not legacy:
                    numbered = ((number, part) for number, line in numbered for part in slices_of(line))
                yield from ([piece] for piece in _pieces(file, numbered))
                continue
            block: list[CorpusRecord] = []
            if source == "parquet":
                records = _parquet(file)
            elif source == "csv":
                is_quoted = legacy or _is_quoted(file, encoding, note)
                has_marks = is_quoted and not (legacy or legacy_files)
                records = _csv(
                    file,
                    numbered,
                    is_quoted=is_quoted,
                    has_marks=has_marks,
                    legacy=legacy,
                    with_empty_rows=with_empty_rows,
                )
            elif source == "jsonl":
                records = _json(file, numbered)
            elif source == "conll":
                sentences = conll.sentences(file, numbered)
                records = (CorpusRecord(f"{file}, line {number}", fields) for number, fields in sentences)
            else:
                records = _lines(file, numbered)
            for record in records:
                block.append(record)
                if len(block) == _BLOCK_RECORDS:
                    yield block
                    block = []
            if block:
                yield block


@contextmanager
def reading(file: Place) -> Iterator[None]:
    """Context that raises DataError for a file that is unreadable or damaged."""
    try:
        yield
    except TextError as error:
        raise DataError(f"{file}, {error}") from None
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError, csv.Error) as error:
        raise DataError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from None


def _numbered(file: Place, encoding: str, newline: str | None = None) -> Lines:
    with file.open("rb") as raw:
        binary = next((unpack(raw) for magic, unpack in _UNPACK.items() if raw.peek().startswith(magic)), raw)
        yield from enumerate(decode_lines(binary, encoding, newline), 1)


def _lines(file: Place, numbered: Lines) -> Iterator[CorpusRecord]:
    for number, line in numbered:
        if line.strip():
            yield CorpusRecord(f"{file}, line {number}", {"text": line.rstrip("\n")})


def slices_of(text: str) -> Iterator[str]:
    """Cut a long text, before a space if there is one: a tokenizer needs about 100 bytes for each character."""
    start = 0
    while len(text) - start > 2 * _BLOCK_CHARACTERS:
        earliest = start + _BLOCK_CHARACTERS
        stop = max(earliest, text.find(" ", earliest, earliest + _BLOCK_CHARACTERS))
        yield text[start:stop]
        start = stop
    yield text[start:]


def _pieces(file: Place, numbered: Lines) -> Iterator[CorpusRecord]:
    lines: list[str] = []
    length, first = 0, 1
    begins = True
    for number, line in numbered:
        if length >= _BLOCK_CHARACTERS:
            yield CorpusRecord(f"{file}, line {first}", {"text": "".join(lines), "begins": begins, "ends": False})
            lines, length, first = [], 0, number
            begins = False
        lines.append(line)
        length += len(line)
    if lines:
        yield CorpusRecord(f"{file}, line {first}", {"text": "".join(lines), "begins": begins, "ends": True})


def _json(file: Place, numbered: Lines) -> Iterator[CorpusRecord]:
    filled = ((number, line) for number, line in numbered if line.strip())
    if (first := next(filled, None)) is None:
        return
    first_number, first_line = first
    if first_line.lstrip().startswith("[") or first_line.strip() == "{":
        yield from _json_document(file, "\n" * (first_number - 1) + first_line + "".join(line for _, line in numbered))
    else:
        yield from (CorpusRecord(f"{file}, line {number}", line) for number, line in chain([first], filled))


def _json_document(file: Place, text: str) -> Iterator[CorpusRecord]:
    """An array of objects, or indented objects one after the other."""
    decoder = json.JSONDecoder()
    is_array = text.lstrip().startswith("[")
    position, counted, line = text.index("[") + 1 if is_array else 0, 0, 1
    while True:
        while position < len(text) and text[position] in " \t\n,":
            position += 1
        if position == len(text) or (text[position] == "]" and not text[position + 1 :].strip()):
            break
        line, counted = line + text.count("\n", counted, position), position
        try:
            value, position = decoder.raw_decode(text, position)
        except json.JSONDecodeError as error:
            raise DataError(f"{file}, line {error.lineno} is not JSON ({error.msg}): correct it") from None
        yield CorpusRecord(f"{file}, line {line}", value if isinstance(value, dict) else json.dumps(value))
    if is_array == (position == len(text)):
        raise DataError(f"{file} is not JSON: its brackets do not match; it may be cut off")


def _parquet(file: Place) -> Iterator[CorpusRecord]:
    from pyarrow.parquet import ParquetFile

    with file.open("rb") as opened, ParquetFile(opened) as table:
        rows = chain.from_iterable(batch.to_pylist() for batch in table.iter_batches(_BLOCK_RECORDS))
        yield from (CorpusRecord(f"{file}, row {number}", row) for number, row in enumerate(rows, 1))


def _delimiter(header: str) -> str:
    return max(",;\t|", key=header.count)


def _is_quoted(file: Place, encoding: str, note: Callable[[str], None]) -> bool:
    """Whether quotation marks enclose values. With tabs, spreadsheets write them so, but most corpora do not.

    They belong to the texts if every line is a whole row, and some value begins with one that does not enclose it.
    """
    lines = (line.rstrip("\n") for _, line in _numbered(file, encoding) if line.strip())
    header = next(lines, "")
    if _delimiter(header) != "\t":
        return True
    are_enclosed: set[bool] = set()
    for line in lines:
        if line.count("\t") != header.count("\t"):
            return True
        are_enclosed.update(bool(_QUOTED.fullmatch(cell)) for cell in line.split("\t") if cell.startswith('"'))
    if are_enclosed:
        meaning = "enclose values, and are removed" if all(are_enclosed) else "are read as part of the texts"
        note(f"{file}: quotation marks {meaning}")
    return all(are_enclosed)


def _csv_rows(
    file: Place, lines: Iterator[str], delimiter: str, is_quoted: bool
) -> Iterator[tuple[int, list[str], str]]:
    """Yield the number of the last line of each row, its cells, and its text."""
    stored: list[str] = []

    def remembered() -> Iterator[str]:
        for line in lines:
            stored.append(line)
            yield line

    csv.field_size_limit(2**31 - 1)
    rows = csv.reader(
        remembered(), delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE, strict=True
    )
    try:
        for row in rows:
            yield rows.line_num, row, "".join(stored)
            stored.clear()
    except csv.Error as error:
        raise DataError(f"{file}, line {rows.line_num} is not CSV: {error}") from None


def _csv(
    file: Place, numbered: Lines, *, is_quoted: bool, has_marks: bool, legacy: bool, with_empty_rows: bool
) -> Iterator[CorpusRecord]:
    """The first line has the names, and shows the delimiter. `has_marks`: a bare NA among quoted words is null."""
    lines = (line for _, line in numbered)
    first_line = next(lines, "")
    delimiter = _delimiter(first_line)
    rows = _csv_rows(file, chain([first_line], lines), delimiter, is_quoted)
    if re.fullmatch(r"sep=.\s*", first_line):  # a line for Excel, above the names
        next(rows)
    _, names, header = next(rows, (0, [], ""))
    names = [name.strip() for name in names]
    repeated = [name for name, count in Counter(names).items() if name and count > 1]
    if repeated and not legacy:
        raise DataError(f'{file} has several columns called "{repeated[0]:.60}": rename all but one')
    head = [*islice(rows, NUM_SAMPLED_RECORDS if has_marks else 0)]
    quoted = quoted_columns(header, [text for *_, text in head], delimiter, len(names))
    empty_rows: list[CorpusRecord] = []
    for number, row, text in chain(head, rows):
        place = f"{file}, line {number}"
        if not "".join(row).strip():
            if with_empty_rows and len(row) == len(names):
                empty_rows.append(CorpusRecord(place, dict.fromkeys(names)))
            continue
        yield from empty_rows
        empty_rows.clear()
        if len(row) != len(names):
            raise DataError(
                f"{place} has {len(row)} values, but the first line has {len(names)} names: remove any title above "
                "the names, and put quotes around values that contain the delimiter"
            )
        if marked := [column for column in quoted if row[column] and is_missing(row[column])]:
            for column, cell in enumerate(stored_cells(text, delimiter)):
                if column in marked and is_missing(cell):
                    row[column] = ""
        yield CorpusRecord(place, {name: cell or None for name, cell in zip(names, row, strict=True)})
