"""CSV: a table in one file, or in the files of a folder.

These are read in the order of their names. They and the test data need the same columns, in any order.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.catalog import Catalog, PackedList
from hpctrain.data.sources.csv_file import Csv
from hpctrain.data.sources.files import (
    FileList,
    Place,
    existing,
    list_folder,
    num_bytes,
    parts_below,
    place_of,
    reading,
)
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import Source, SourceOptions, bounds_of, by_piece, import_for
from hpctrain.errors import DataError

_IN_FOLDERS = re.compile(r"part-.*|.*\.(csv|tsv)(\.\w+)?", re.IGNORECASE)  # names of files; Spark's begin with "part-"


class CsvFolder(Source):
    """All CSV files of a folder, in the order of their names, as if they were one file."""

    random_access = False
    has_gaps = True
    columns: tuple[tuple[str, ...], str]

    def __init__(self, options: SourceOptions, root: Place) -> None:
        self.name = str(root)
        catalog = options.catalog
        entries, longest, on_others = catalog.get("files", lambda: _list_tables(root))
        paths = self.files = FileList(root, entries)

        def opened(options: SourceOptions, number: int) -> Csv:
            if options.empty_rows == "inner" and number < len(paths) - 1:
                options = replace(options, empty_rows="all")
            with reading(str(paths[number])):
                return Csv(replace(options, catalog=catalog.get(f"file {number}", Catalog)), paths[number])

        pattern = self._pattern = opened(options, longest)  # shows best whether files have a header
        features, target = self.columns = pattern.columns
        self.words, self.number_format, self.input_shape = pattern.words, pattern.number_format, pattern.input_shape
        self.names, self.marks, self.has_raw_targets = pattern.names, pattern.marks, pattern.has_raw_targets
        same = replace(
            options, features=(*features, *self.words), target=target or options.target, header=pattern.has_header
        )
        self.column_use = pattern.column_use
        same = replace(
            same, number_format=pattern.number_format, trained_columns=tuple(pattern.names), trained_target=""
        )
        # A rank opens only the files that it reads, and in their order.
        self._file = lru_cache(1)(lambda number: pattern if number == longest else opened(same, number))
        self._bounds, notes = catalog.get("lengths", lambda: self._look_at_all(len(paths)))
        self.notes = (f"{root}: {len(paths):,} CSV files", *notes, *on_others)

    def _look_at_all(self, num_files: int) -> tuple[Indices, list[str]]:
        """The bounds of the files' samples, and the notes of one file for each decimal mark."""
        pattern, lengths, examples = self._pattern, [], {}
        for file in map(self._file, range(num_files)):
            if {*file.names} != {*pattern.names}:
                raise DataError(
                    f"{file.name} has the columns {shown(file.names)}, but {pattern.name} has "
                    f"{shown(pattern.names)}: all files of a folder need the same columns"
                )
            lengths.append(len(file))
            examples[file.number_format.decimal] = file.notes
        examples[pattern.number_format.decimal] = pattern.notes
        return bounds_of(lengths), [note for notes in examples.values() for note in notes]

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these ascending rows, from their files."""
        read = [self._file(file).read(local) for file, _, local in by_piece(rows, self._bounds)]
        inputs, targets = zip(self._pattern.read(rows[:0]), *read, strict=True)
        return np.concatenate(inputs), np.concatenate(targets)

    def read_words(self, rows: Indices, names: Sequence[str]) -> np.ndarray:
        """(n, names) cells of these columns at these ascending rows, empty for missing values."""
        words = [self._file(file).read_words(local, names) for file, _, local in by_piece(rows, self._bounds)]
        return np.concatenate([np.empty((0, len(names)), np.str_), *words])

    def are_empty(self, rows: Indices) -> np.ndarray:
        """See `Source`."""
        parts = [self._file(file).are_empty(local) for file, _, local in by_piece(rows, self._bounds)]
        return np.concatenate([np.empty(0, bool), *parts])

    def skipped_rows(self) -> Indices:
        """See `Source`. Opens every file."""
        skipped = np.empty(0, np.int64)
        for number, start in enumerate(self._bounds[:-1]):
            skipped = np.append(skipped, start + len(skipped) + self._file(number).skipped_rows())
        return skipped

    def read_columns(self, rows: Indices, names: Sequence[str]) -> dict[str, Any]:
        """The cells as text."""
        parts = [self._file(file).read_columns(local, names) for file, _, local in by_piece(rows, self._bounds)]
        chunked = import_for("csv", "pyarrow", "pyarrow").chunked_array
        return {name: chunked([part[name] for part in parts], "string").combine_chunks() for name in names}

    def where(self, row: int, position: int | None = None) -> str:
        """The file, the line in it, and the column."""
        file, _, (local,) = next(by_piece(np.array([row]), self._bounds))
        return self._file(file).where(int(local), position)

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """See `Source`."""
        words = [self._file(file).read_column(local, name) for file, _, local in by_piece(rows, self._bounds)]
        return np.concatenate([np.empty(0, np.str_), *words])

    def position_name(self, position: int) -> str:
        """The column."""
        return self._pattern.position_name(position)


def open_source(options: SourceOptions) -> Source:
    """A CSV file, separated by commas, semicolons, tabs or bars, or a folder of them."""
    path = existing(options.path, "a CSV file or a folder of them")
    return Csv(options, path) if path.is_file() else CsvFolder(options, path)


@dataclass(frozen=True)
class TableFiles:
    """The files that `open_source` reads. They are listed only if somebody iterates over them."""

    path: str

    @cached_property
    def _files(self) -> Iterable[Place]:
        root = place_of(self.path)
        return FileList(root, _list_tables(root)[0]) if root.is_dir() else [root]

    def __iter__(self) -> Iterator[Place]:
        return iter(self._files)


def _list_tables(root: Place) -> tuple[PackedList, int, tuple[str, ...]]:
    """The CSV files of a folder, the number of the longest, and a note on other files."""
    listing = list_folder(root)
    tables = [path for path in listing.files if _IN_FOLDERS.fullmatch(path.name)]
    chosen = [path for path in tables if num_bytes(path)]
    if not chosen:
        raise DataError(f"{root} contains no CSV files with any text (*.csv, *.tsv or part-*); {listing.describe()}")
    if named := next((part for path in chosen for part in parts_below(root, path)[:-1] if "=" in part), ""):
        raise DataError(
            f'{root}: "{named}" is a folder for a value of a column, which is only read with '
            'data.source = "parquet": write the table as Parquet'
        )
    longest = chosen.index(max(chosen, key=num_bytes))
    return FileList.entries_of(root, chosen), longest, listing.notes_on_rest(tables)
