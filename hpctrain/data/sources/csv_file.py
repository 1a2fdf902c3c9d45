"""One CSV file: a table of numbers in text, with or without a header, and its targets.

Titles above the header are detected, except those that fill all columns, which need `data.skip_lines`. A line of units
below the header is refused.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any

import numpy as np

from hpctrain.base.notes import named_note
from hpctrain.data.clean import TARGET
from hpctrain.data.order import Indices
from hpctrain.data.rows import chunks_of
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.csv_arrow import parse_plain
from hpctrain.data.sources.csv_cells import MISSING, is_missing, is_word
from hpctrain.data.sources.csv_content import read_content
from hpctrain.data.sources.csv_head import has_names, is_second_header
from hpctrain.data.sources.csv_numbers import NumberFormat, as_plain, is_ambiguous
from hpctrain.data.sources.csv_positions import names_by_position
from hpctrain.data.sources.csv_quotes import NUM_SAMPLED_RECORDS, quoted_columns, stored_cells
from hpctrain.data.sources.csv_table import HEAD_RECORDS, CsvTable, find_table
from hpctrain.data.sources.csv_totals import find_totals
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.marks import Marks, usual_marks_at
from hpctrain.data.sources.names import (
    Names,
    advice_on_words,
    are_positions,
    choose_columns,
    choose_target,
    ignored_names,
    index_names,
    left_out,
    not_among,
    shown,
    target_columns,
)
from hpctrain.data.sources.parquet_columns import as_words
from hpctrain.data.sources.source import Source, SourceOptions, import_for
from hpctrain.data.targets import is_number
from hpctrain.errors import DataError

_CELLS_AT_ONCE = 2**18
_ROWS_AT_ONCE = 8192  # with more lists, Python's garbage collection takes longer than the parsing
_FEW_ROWS, _FEW_CELLS = 64, 2**13  # Python parses these faster than Arrow starts
_GAPS = {*MISSING, *map(str.upper, MISSING), "None"}
_SHOWN_CHARACTERS = 60
_MARK_CHARACTERS = 16  # no usual mark of a missing value is longer
_LONG_WORD, _MOST_PADDED_BYTES = 10_000, 2**28
_RECORDS_FOR_ADVICE = 10_000
_SPECIAL = re.compile(r"[^-+.eE0-9]")
_NAN_OF_C = re.compile(r"\s*[+-]?nan\(\w*\)\s*", re.IGNORECASE)  # predictions accept it
_TARGET_NAMES = ("label", "labels", "target")


class Csv(Source):
    """Inputs (n, columns) float64, targets (n,) words; several targets are (n, columns) float64.

    Whether targets are numbers is decided after all have been read.

    Attributes:
        names: of all columns.
        has_header: whether the file contains them.
    """

    random_access = False
    has_gaps = True
    columns: tuple[tuple[str, ...], str]
    number_format: NumberFormat = NumberFormat()
    marks: Marks

    def __init__(self, options: SourceOptions, path: Place) -> None:
        self.name, self.files = str(path), [path]
        content = read_content(path, options.encoding, options.catalog, options.is_streamed)
        self._options, self.marks = options, options.marks
        self.has_raw_targets = self.marks.setting == "auto"
        self._has_empty_rows, self._num_totals = False, 0
        self._latest: tuple[Indices, dict[int, str], Any] = np.empty(0, np.int64), {}, None
        self._text_places: set[int] = set()
        table = find_table(content.text, self.name, options)
        self._index, self._delimiter, self._width = table.index, table.index.delimiter, table.width
        self._first = table.first  # the record that holds sample 0, once the head has been read
        self.names, facts = self._read_head(options, table)
        self._chunk_length = min(max(_CELLS_AT_ONCE // self._width, 1), _ROWS_AT_ONCE)
        self._quoted_places: set[int] = set()  # the columns in which a bare NA is missing
        if self.marks.setting == "auto" and options.legacy_files is not True:
            self._quoted_places.update(options.catalog.get("quoted", self._find_quoted_columns))
        head = self._first_samples(HEAD_RECORDS)
        known, index = Names(self.names, "column", path), index_names(self.names)
        self._known = known
        spacers = not_among(self._find_spacers(options, head), index)
        target = choose_target(options, known, self._usual(options, head), takes_several=True)
        chosen = choose_columns(options, known, target, [*index, *spacers])
        self._places, self.words, self.columns = known.places, chosen.categories, (chosen.features, chosen.target)
        self.column_use = chosen.use_of(known)
        self._target = known.places.get(chosen.target)
        self._numeric = chosen.features
        if self._target is None:  # several targets are parsed with the features
            self._numeric += tuple(target_columns(chosen.target, known))
        self._features = [known.places[name] for name in self._numeric]
        self._has_numeric_target = self._target is not None and _has_only_numbers(head, self._target)
        self.input_shape = (len(chosen.features),)
        facts += [*[f'the target is "{chosen.target}"'] * bool(chosen.target), *left_out(index, chosen)]
        if spacers:
            facts.append(f"empty columns without a name are left out ({shown(spacers)})")
        facts += self._find_number_format(options, head)
        facts += self._settle_totals(options)
        self.notes = (*content.notes, named_note("csv-layout", f"{path}: {'; '.join([*facts, *chosen.notes])}"))
        if options.empty_rows != "none" and self._index.has_blank_lines:
            catalog, at_end = options.catalog.get("with empty rows", Catalog), options.empty_rows == "all"
            self._index = self._index.with_empty_rows(self._first, self._width, catalog, at_end=at_end)
            self._first, self._has_empty_rows = 0, True

    def __len__(self) -> int:
        return len(self._index) - self._first - self._num_totals

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these ascending rows.

        Raises DataError with the line for a wrong number of values or a word among numbers.
        """
        if self._options.is_streamed and self._target is None and (inputs := self._numbers_by_arrow(rows)) is not None:
            return self._inputs_and_values(inputs)
        inputs, targets = np.empty((len(rows), len(self._numeric))), [np.empty(0, np.str_)]
        for start in range(0, len(rows), self._chunk_length):
            chunk = rows[start : start + self._chunk_length]
            numbers, records = self._numbers_by_arrow(chunk), None
            if numbers is None:
                records = self._samples(chunk)
                numbers = self._numbers(chunk, records)
            inputs[start : start + len(chunk)] = numbers
            if self._target is not None:
                targets.append(self._targets(chunk, self._words(chunk, [self._target], records)))
        inputs, values = self._inputs_and_values(inputs)
        return inputs, values if self._target is None else np.concatenate(targets)

    def _inputs_and_values(self, numbers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        numbers = self.marks.in_numbers(self._numeric, numbers)
        return numbers[:, : self.input_shape[0]], numbers[:, self.input_shape[0] :].copy()

    def read_words(self, rows: Indices, names: Sequence[str]) -> np.ndarray:
        """(n, names) cells of these columns at these ascending rows, empty for missing values."""
        places = [self._places[name] for name in names]
        if self._options.is_streamed and (columns := self._texts_by_arrow(rows, places)):
            table = np.stack([as_words(column, lambda cell: cell.strip()[:_LONG_WORD]) for column in columns], axis=1)
        else:
            words = [word for chunk in chunks_of(rows, self._chunk_length) for word in self._words(chunk, places)]
            table = self._word_array(rows, words).reshape(len(rows), len(names))
        return self._without_marks(rows, names, table)

    def are_empty(self, rows: Indices) -> np.ndarray:
        """See `Source`."""
        return np.array([*map(_is_empty, self._each_sample(rows))], bool)

    def skipped_rows(self) -> Indices:
        """See `Source`."""
        if self._has_empty_rows or not self._index.has_blank_lines:
            return super().skipped_rows()
        return self._index.with_empty_rows(self._first, self._width, Catalog(), at_end=True).blank_records()

    def read_columns(self, rows: Indices, names: Sequence[str]) -> dict[str, Any]:
        """The cells as text, with null for a bare NA among quoted words."""
        places = [self._places[name] for name in names]
        compute = import_for("csv", "pyarrow.compute", "pyarrow")
        texts = self._texts_by_arrow(rows, places) if self._options.is_streamed else []
        if not texts or any(compute.starts_with(cells, " ").true_count for cells in texts):  # Python skips such spaces
            records = [[cells[place] for place in places] for cells in self._each_sample(rows)]
            array = import_for("csv", "pyarrow", "pyarrow").array
            texts = [array([cells[column] for cells in records], "string") for column in range(len(names))]
        columns = dict(zip(names, texts, strict=True))
        if len(rows) and (quoted := [name for name in names if self._places[name] in self._quoted_places]):
            words = [as_words(columns[name], lambda cell: cell.strip()[:_MARK_CHARACTERS]) for name in quoted]
            are_marks = self._are_bare_marks(rows, quoted, np.stack(words, axis=1))
            for name, is_mark in zip(quoted, are_marks.T, strict=True):
                columns[name] = compute.if_else(is_mark, None, columns[name])
        return columns

    def where(self, row: int, position: int | None = None) -> str:
        """The line of the file, and the column."""
        line = self._line(row + self._first)
        return line if position is None else f"{line}, {self.position_name(position)}"

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """See `Source`."""
        return self.read_words(rows, [self._known.pick(name)])[:, 0]

    def position_name(self, position: int) -> str:
        """The column."""
        return f'column "{self.columns[1] if position == TARGET else self._numeric[position]}"'

    def _first_samples(self, most: int) -> list[list[str]]:
        """The cells from which the types of columns are inferred, without the marks that the user has listed."""
        records = self._whole(self._index.head(self._first, most))
        return [["" if cell.strip() in self.marks.listed else cell for cell in cells] for cells in records]

    def _find_spacers(self, options: SourceOptions, head: Sequence[Sequence[str]]) -> list[str]:
        """The columns with neither a name nor any value, which spreadsheets have between or before the others."""

        def empty_in_file(places: list[int]) -> list[int]:
            for chunk in chunks_of(np.arange(len(self)), self._chunk_length):
                words = self._words(chunk, places)
                places = [place for column, place in enumerate(places) if not any(words[column :: len(places)])]
                if not places:
                    break
            return places

        nameless = [place for place, name in enumerate(self.names) if name == self._default_name(place)]
        places = [place for place in nameless if _is_empty([cells[place] for cells in head])]
        if options.features or not places:
            return []
        spacers = [self.names[place] for place in options.catalog.get("spacers", partial(empty_in_file, places))]
        return not_among(spacers, _requested(options))

    def _default_name(self, place: int) -> str:
        return f"Unnamed: {place}" if self.has_header else str(place)

    def _usual(self, options: SourceOptions, head: Sequence[Sequence[str]]) -> str:
        """The column with the labels if none is requested: by its name, or the last one.

        A model without targets takes the last one as an input, unless it has words or is one too many for data.shape.
        """
        names = not_among(self.names, ignored_names(options, self._known)) or self.names
        if named := next((name for name in names if name.casefold() in _TARGET_NAMES), ""):
            return named
        if options.targets == "read" or options.num_inputs == len(names) - len(index_names(names)) - 1 > 0:
            return names[-1]
        cells = [as_plain(cell) for cells in head if not is_missing(cell := cells[self._known.places[names[-1]]])]
        return names[-1] if cells and all(map(is_word, cells)) else ""

    def _find_number_format(self, options: SourceOptions, head: Sequence[Sequence[str]]) -> list[str]:
        """Sets the format of numbers from the columns that must have some; returns what the user should know."""
        if options.decimal:
            self.number_format = NumberFormat(options.decimal, is_grouped=True)
            return []
        places = [*self._features, *([self._target] if self._target is not None and self._has_numeric_target else [])]
        cells = dict.fromkeys(record[place] for record in head for place in places)
        found, usual = NumberFormat.shown_by(cells), options.number_format
        if found is None and self._delimiter != ",":  # the first numbers may all be whole
            with_commas = partial(self._index.containing, ",", self._first + len(head), len(head))
            later = self._whole(options.catalog.get("commas", with_commas))
            found = NumberFormat.shown_by(record[place] for record in later for place in places)
        if found and usual and found.decimal == usual.decimal and usual.is_grouped:
            found = usual
        self.number_format = found or usual or NumberFormat()
        if self.number_format.decimal == ",":
            return ["numbers have a decimal comma"]
        is_open = not (found or usual) and self._delimiter == ";"
        example = next((cell for cell in cells if "." in cell and is_ambiguous(cell)), "") if is_open else ""
        return [f'"{example}" is read with a decimal point; if it has thousands, set data.decimal=","'] * bool(example)

    def _settle_totals(self, options: SourceOptions) -> list[str]:
        """Drop or refuse rows of totals; returns what the user should know. To predict such a row does no harm."""
        is_predicted = bool(options.trained_shape) and options.targets != "read"
        if options.totals == "keep" or is_predicted or (options.is_unchecked and options.totals == "refuse"):
            return []
        find = partial(find_totals, self._index, self._first, self._width, self.number_format)
        record = options.catalog.get("totals", find)
        if record is None:
            return []
        if options.totals == "refuse":
            raise DataError(
                f"{self._line(record)} ({_shown(self._index.cells(np.array([record]))[0])}) has the sums or means of "
                "the rows above it. Set data.totals=drop to leave it out, or data.totals=keep if it is a sample"
            )
        self._num_totals = len(self._index) - record
        return [f"the totals from line {self._index.line(record):,} on are left out"]

    def _read_head(self, options: SourceOptions, table: CsvTable) -> tuple[list[str], list[str]]:
        """The names of the columns, and a description of their origin.

        Moves the first sample below a header.
        """
        titles, facts = len(table.titles), []
        if titles:
            facts.append(f"{titles:,} line{'s' * (titles > 1)} above the table skipped ({_shown(table.titles[0][:1])})")
        plain = [[*map(as_plain, cells)] for cells in table.head]
        first, below = table.head[0], plain[1:]
        has_header = self.has_header = self._has_header(options, plain[0], below)
        count = self._count_columns(options, first, below)
        if not has_header:
            names, fact = self._name_positions(options, count)
            return names, [*facts, fact]
        if len(first) == count - 1:  # R writes row names like this
            first = ["", *first]
        if not count <= len(first) <= self._width:
            raise DataError(
                f"{self._line(self._first)} has {len(first)} names, but the lines below it have {self._width} "
                "values: correct it, or skip a title with data.skip_lines"
            )
        categories = {place for place, name in enumerate(first) if name.strip() in options.categories}
        if below and is_second_header(below[0], below[1:], categories):
            raise DataError(
                f"{self._line(self._first)} ({_shown(first)}) and {self._line(self._first + 1).rpartition(', ')[2]} "
                f"({_shown(below[0])}) both look like column names: remove a line of units, or skip the upper one "
                f"with data.skip_lines={self._index.line(self._first + 1) - 1}"
            )
        facts.append(f"the names of the columns are in line {self._index.line(self._first):,}")
        self._first += 1
        return _names(first[:count], self.name), facts

    def _count_columns(self, options: SourceOptions, first: Sequence[str], below: Sequence[Sequence[str]]) -> int:
        """The number of columns without the padding: separators at the end of each line do not start further values."""
        if not below and self.has_header:
            return self._width
        records = [first, *(cells for cells in below if len(cells) == self._width)]
        most = self._width - 1
        for cells in records:
            most = min(most, next((n for n in range(most) if "".join(cells[self._width - 1 - n :]).strip()), most))
        count_closing = partial(self._index.count_closing, self._first + self.has_header, most)
        count = self._width - options.catalog.get("closed", count_closing)
        if {*map(self._default_name, range(count, self._width - 1))} & _requested(options):
            return self._width - 1
        return count

    def _name_positions(self, options: SourceOptions, count: int) -> tuple[list[str], str]:
        """The names of the columns of a file without a header, and a description of their origin."""
        trained, numbers = options.trained_columns, [*map(str, range(count))]
        fact = "no header, columns are called by their numbers from 0"
        if not trained:
            return numbers, fact
        counts = range(count, self._width + 1)
        if are_positions(trained) and not options.trained_shape and len(trained) not in counts:
            # Runs have been validated on such files, and must find the same samples when they resume.
            return numbers, f"{fact}; it has {count:,}, and the training data {len(trained):,}: check their order"
        names = names_by_position(options, counts, self.name)
        if names == numbers and len(names) == len(trained):
            return names, fact
        fact = f"no header, so the columns are taken for those of the training data: {shown(names)}"
        if options.trained_target and options.trained_target not in names:
            fact += f", without the target ({options.trained_target})"
        return names, fact

    def _has_header(self, options: SourceOptions, first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
        """Whether the first record contains names: as set, because it has a requested name, or detected."""
        if options.header != "auto":
            return options.header
        asked = {*options.features, *target_columns(options.target, [*map(str.strip, first)])} - {""}
        if asked <= {*map(str.strip, first)} and any(map(is_word, asked)):
            return True
        trained = {*options.trained_columns} & {*map(str.strip, first)}
        if any(map(is_word, trained)):
            return True
        found = has_names(first, below)
        has_trained_numbers = trained and trained >= {*options.features} and not are_positions(options.trained_columns)
        if found is None or (has_trained_numbers and not found):
            raise DataError(
                f"{self._line(self._first)} ({_shown(first)}) may be column names or a sample: set data.header to "
                "true or false"
            )
        return found

    @cached_property
    def _plain_features(self) -> list[int]:
        """The places of those that begin with numbers that Arrow reads: no TRUE, and no separators of thousands."""
        head = self._first_samples(HEAD_RECORDS)
        columns = {place: [cells[place] for cells in head if cells[place] not in _GAPS] for place in self._features}
        return [place for place, cells in columns.items() if self.number_format.at_once(cells) is not None]

    def _numbers_by_arrow(self, rows: Indices) -> np.ndarray | None:
        """The features, (n, columns); None if Python must parse the rows."""
        if not (batch := self._by_arrow(rows, self._plain_features, "float64")):
            return None
        values = plain = np.asarray(batch.to_tensor(null_to_nan=True, row_major=not self._options.is_streamed))
        if plain.shape[1] < len(self._features):
            values = np.full((len(rows), len(self._features)), np.nan)
            values[:, np.isin(self._features, self._plain_features)] = plain
        # Gaps and the other columns are converted from their text, so that they mean the same with both parsers.
        is_open = np.isnan(values)
        positions = np.flatnonzero(is_open.any(axis=0)).tolist()
        texts = self._texts_by_arrow(rows, [self._features[position] for position in positions])
        try:
            for position, cells in zip(positions, texts, strict=True):
                chosen = np.flatnonzero(is_open[:, position])
                values[chosen, position] = [*map(cache(self._number), cells.take(chosen).to_pylist())]
        except ValueError:
            return None
        for position, cells in zip(positions, texts, strict=True):
            gaps = cells.take(np.flatnonzero(np.isnan(values[:, position])))
            self.marks.count(self._numeric[position], gaps.to_pylist())
        return values

    def _words(self, rows: Indices, places: Sequence[int], records: list[list[str]] | None = None) -> list[str]:
        """The stripped cells of these columns, row by row. `records`: those of the rows, if Python has parsed them."""
        if records is None and (columns := self._texts_by_arrow(rows, places)):
            texts = [column.to_pylist() for column in columns]
            return [*map(str.strip, chain.from_iterable(zip(*texts, strict=True)))]
        return [cells[place].strip() for cells in records or self._samples(rows) for place in places]

    def _texts_by_arrow(self, rows: Indices, places: Sequence[int]) -> list[Any]:
        """These columns as arrays of text; none if Python must parse the rows."""
        self._text_places.update(places)
        batch = self._by_arrow(rows, places, "string")
        return batch.columns if batch else []

    def _by_arrow(self, rows: Indices, places: Sequence[int], kind: str) -> Any:
        """A record batch with these columns in this type; None if Python must parse the rows.

        Text columns that were read before are parsed along, because they will be asked for next.
        """
        is_small = len(rows) < _FEW_ROWS or len(rows) * self._width < _FEW_CELLS
        if not places or (is_small and not self._options.is_streamed):
            return None
        parsed_rows, types, batch = self._latest
        if not batch or not np.array_equal(rows, parsed_rows) or any(types.get(place) != kind for place in places):
            types = dict.fromkeys(self._text_places, "string") | dict.fromkeys(places, kind)
            text = self._index.text(rows + self._first)
            values = {"decimal_point": self.number_format.decimal, "null_values": [*_GAPS, *self.marks.listed]}
            batch = parse_plain(text, self._width, types, self._delimiter, **values)
            self._latest = rows.copy(), types, batch
        return batch.select([*map(str, places)]) if batch and len(batch) == len(rows) else None

    def _whole(self, numbers: np.ndarray) -> list[list[str]]:
        """Those of some records that have the right number of cells."""
        return [cells for cells in self._index.cells(numbers) if len(cells) == self._width]

    def _each_sample(self, rows: Indices) -> Iterator[list[str]]:
        """The cells of these samples, which are parsed in chunks."""
        return (cells for chunk in chunks_of(rows, self._chunk_length) for cells in self._samples(chunk))

    def _samples(self, rows: Indices) -> list[list[str]]:
        """The cells of these samples. Raises DataError with the line of one with a different number of cells."""
        records = self._index.cells(rows + self._first)
        for row, cells in zip(rows, records, strict=True):
            if len(cells) != self._width and self._has_empty_rows and _is_empty(cells):
                cells[:] = [""] * self._width
            elif len(cells) != self._width:
                raise DataError(
                    f"{self.where(int(row))}: {len(cells)} values, but {self._width} ({_shown(self.names)}) were "
                    f'expected; correct or remove this line: "{_shown(cells)}"'
                )
        return records

    def _line(self, record: int) -> str:
        return f"{self.name}, line {self._index.line(int(record)):,}"

    def _number(self, cell: str) -> float:
        """The number in a cell, NaN for a missing one. Raises ValueError for a word."""
        try:
            return self.number_format.number(cell)
        except ValueError:
            if not (self.marks.is_mark(cell) or (self._options.is_streamed and _NAN_OF_C.fullmatch(cell))):
                raise
            return np.nan

    def _numbers(self, rows: Indices, records: list[list[str]]) -> np.ndarray:
        """The features, (n, columns). Converts the whole chunk at once if every cell is a number, as in most chunks."""
        cells = [record[column] for record in records for column in self._features]
        values = self.number_format.at_once(cells)
        if values is None:
            values = np.empty(len(cells))
            for place, cell in enumerate(cells):
                try:
                    values[place] = self._number(cell)
                except ValueError:
                    row, position = divmod(place, len(self._features))
                    raise self._bad_cell(int(rows[row]), position, cell) from None
        values = values.reshape(len(records), len(self._features))
        is_gap = np.isnan(values)
        for position in np.flatnonzero(is_gap.any(axis=0)).tolist():
            gaps = (records[row][self._features[position]] for row in np.flatnonzero(is_gap[:, position]).tolist())
            self.marks.count(self._numeric[position], gaps)
        return values

    def _targets(self, rows: Indices, words: list[str]) -> np.ndarray:
        """The targets as words; if they are numbers, as Python writes them."""
        if self._has_numeric_target and (self.number_format.decimal == "," or _SPECIAL.search("".join(words))):
            plain = cache(self.number_format.plain)
            for place, word in enumerate(words):
                try:
                    words[place] = plain(word)
                except ValueError:
                    raise self._bad_cell(int(rows[place]), TARGET, word) from None
        return self._without_marks(rows, [self.columns[1]], self._word_array(rows, words)[:, None])[:, 0]

    def _without_marks(self, rows: Indices, names: Sequence[str], words: np.ndarray) -> np.ndarray:
        """The (n, names) words of these columns, with an empty one for each mark of a missing value."""
        is_bare_mark = self._are_bare_marks(rows, names, words)
        for name, column, is_mark in zip(names, words.T, is_bare_mark.T, strict=True):
            self.marks.count(name, column[is_mark].tolist())
        return np.stack([*map(self.marks.in_words, names, np.where(is_bare_mark, "", words).T)], axis=1)

    def _are_bare_marks(self, rows: Indices, names: Sequence[str], words: np.ndarray) -> np.ndarray:
        """Which of the (n, names) words are marks such as NA without quotes, in a column whose words have them."""
        places = [self._places[name] for name in names]
        is_mark = np.zeros(words.shape, bool)
        for column, place in enumerate(places):
            if place in self._quoted_places:
                is_mark[:, column] = usual_marks_at(words[:, column]) & (words[:, column] != "")
        marked = np.flatnonzero(is_mark.any(axis=1))
        for row, record in zip(marked, self._record_texts(rows[marked] + self._first), strict=True):
            cells = stored_cells(record, self._delimiter)
            is_mark[row] &= [is_missing(cells[place]) for place in places]
        return is_mark

    def _find_quoted_columns(self) -> list[int]:
        """The last records count too, because a sorted table may have all its gaps at the beginning."""
        last = self._index.head(max(len(self._index) - NUM_SAMPLED_RECORDS, self._first), NUM_SAMPLED_RECORDS)
        samples = self._record_texts(np.union1d(self._index.head(self._first, NUM_SAMPLED_RECORDS), last))
        header = self._record_texts(np.array([self._first - 1]))[0] if self.has_header else ""
        return quoted_columns(header, samples, self._delimiter, self._width)

    def _record_texts(self, numbers: np.ndarray) -> list[str]:
        return [text.decode(errors="replace") for text in self._index.texts(numbers)]

    def _word_array(self, rows: Indices, words: list[str]) -> np.ndarray:
        """NumPy pads every word to the longest, so a small file with one long cell could take all memory."""
        longest = max(words, key=len, default="")
        if len(longest) > _LONG_WORD and 4 * len(longest) * len(self) > _MOST_PADDED_BYTES:
            row = int(rows[words.index(longest) * len(rows) // len(words)])
            raise DataError(
                f"{self.where(row)}: a label or category has {len(longest):,} characters ({_short(longest)!r}), too "
                f"many for {len(self):,} samples: shorten it, or remove a quote that joins lines"
            )
        return np.array(words, f"U{len(longest) or 1}")

    def _bad_cell(self, row: int, position: int, cell: str) -> DataError:
        problem = self.number_format.problem(cell)
        if not problem and position != TARGET:
            with_words = self._features_with_words()
            if cell.strip() == self._numeric[position]:
                problem = "is the name of the column: remove repeated headers, or keep the files apart in a folder"
            elif self._options.trained_shape or self._numeric[position] not in with_words:
                problem = "is not a number; correct it, or add it to data.missing_marks and set data.missing"
            else:
                advice = advice_on_words(self._options, with_words)
                problem = f"is not a number; add the column to data.ignore or to data.categories. {advice}"
        return DataError(f'{self.where(row, position)}: "{_short(cell)}" {problem}')

    def _features_with_words(self) -> list[str]:
        """Those in which most values are words. A sparse column may have none in the first rows."""
        records = self._first_samples(_RECORDS_FOR_ADVICE)
        names = []
        for name, place in zip(self.columns[0], self._features, strict=False):
            counts = Counter(cells[place] for cells in records if not is_missing(cells[place]))
            words = (cell for cell in counts if is_word(as_plain(cell)) and not self.number_format.problem(cell))
            if 2 * sum(counts[cell] for cell in words) > counts.total():
                names.append(name)
        return names


def _names(header: list[str], name: str) -> list[str]:
    """The names in a header; a column without a name gets the one that pandas would use."""
    names = [cell.strip() or f"Unnamed: {number}" for number, cell in enumerate(header)]
    twice = sorted(name for name, count in Counter(names).items() if count > 1)
    if twice:
        raise DataError(f"{name}: several columns are called {shown(twice)}: names must be unique")
    return names


def _has_only_numbers(records: Sequence[Sequence[str]], place: int) -> bool:
    return all(is_missing(cells[place]) or is_number(as_plain(cells[place])) for cells in records)


def _shown(cells: Sequence[str]) -> str:
    return ", ".join(map(_short, cells[:4])) + (", ..." if len(cells) > 4 else "")


def _short(cell: str) -> str:
    return cell if len(cell) <= _SHOWN_CHARACTERS else f"{cell[:_SHOWN_CHARACTERS]}..."


def _is_empty(cells: Sequence[str]) -> bool:
    return not "".join(cells).strip()


def _requested(options: SourceOptions) -> set[str]:
    """The columns that the settings name."""
    return {*options.features, *options.categories, *options.ignore, options.target, options.split_column}
