"""Parquet: one file, or a folder as written by Spark, with `key=value` folders for partition columns.

The units are row groups: a rank reads only those that contain its samples.

A pandas index is left out, and names that begin with `_` or `.` are skipped. A column that some files lack is refused,
unless `data.features` leaves it out.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote

import numpy as np

from hpctrain.data.clean import TARGET
from hpctrain.data.order import Indices
from hpctrain.data.sources.catalog import PackedList, changed_file, note_progress
from hpctrain.data.sources.files import FileList, Place, existing, list_folder, opened, parts_below, reading
from hpctrain.data.sources.marks import Marks
from hpctrain.data.sources.names import (
    Names,
    advice_on_words,
    choose_columns,
    choose_target,
    index_names,
    left_out,
    shown,
    usual_target,
)
from hpctrain.data.sources.parquet_columns import (
    as_words,
    common_kind,
    empty_cells,
    empty_target,
    first_shape,
    is_text,
    list_lengths,
    list_numbers,
    numpy_dtype,
    pandas_index,
    take_rows,
    target_values,
)
from hpctrain.data.sources.parquet_cursor import GroupCursor
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import Source, SourceOptions, bounds_of, by_piece, import_for, no_targets
from hpctrain.data.targets import as_labels, is_number
from hpctrain.errors import DataError

_ENDINGS = (".parquet", ".parq", ".pq")
_TABLE_LOGS = {"_delta_log": "Delta", ".hoodie": "Hudi"}
_BUFFER_BYTES = 2**16  # for each column
_VALUES_AT_ONCE = 2**19
_VALUES_FOR_TRAINING = 2**21
_HEAD_ROWS = 256
_FOOTER_BYTES = 2**24  # of all that are kept of local files
_MOST_FETCHED = 2**25  # values of a streamed row group that are requested at once
_SPARK_NULL = "__HIVE_DEFAULT_PARTITION__"


@dataclass(frozen=True)
class _ParquetFile:
    """A file, the lengths of its row groups, and the values of the columns that its folders give."""

    path: Place
    schema: Any
    group_lengths: list[int]
    partition: dict[str, str]


class Parquet(Source):
    """Inputs (n, columns), float32 if that represents every column exactly, else float64; targets numbers or words.

    A column of lists counts as a column for each of their numbers. If it is the only one, a sample has its shape.
    """

    random_access = False
    has_gaps = True
    marks: Marks

    def __init__(self, options: SourceOptions) -> None:
        self._pyarrow = import_for("parquet", "pyarrow", "pyarrow")
        self._parquet = import_for("parquet", "pyarrow.parquet", "pyarrow")
        root = existing(options.path, "a Parquet file or a folder of them")
        self.name = str(root)
        self._is_streamed, self.marks = options.is_streamed, options.marks
        self._cursors: dict[tuple[str, ...], GroupCursor] = {}
        self._batch_rows = max(_VALUES_AT_ONCE // math.prod(options.trained_shape), 1)
        if not options.trained_shape:
            self._batch_rows = _HEAD_ROWS  # until the shapes are known
        self._column_types: dict[str, Any] = {}
        # A footer may be larger than a row group. Those of remote and streamed files are kept; other files are read
        # one after the other.
        self._footers: dict[tuple[object, ...], Any] = {}
        self._last_footer: dict[tuple[object, ...], Any] = {}
        self._footer_bytes = self._width = 0
        entries, self.notes = options.catalog.get("files", lambda: _parquet_files(root))
        paths = self.files = FileList(root, entries)
        footers = options.catalog.get("footers", lambda: self._read_footers(paths))
        self._files = [
            _ParquetFile(path := paths[number], schema, lengths, _partition(path, root, schema))
            for number, (schema, lengths) in enumerate(footers)
        ]
        # A column that only some files have is refused below, whichever of them comes first.
        names = Names((name for file in self._files for name in (*file.schema.names, *file.partition)), "column", root)
        self.names = [*names.places]
        index = [*index_names(names.places), *(name for file in self._files for name in pandas_index(file.schema))]
        target = choose_target(options, names, self._usual_target(options, names))
        chosen = choose_columns(options, names, target, index)
        self._names = names
        self.column_use = chosen.use_of(names)
        self.words, self._target = chosen.categories, chosen.target
        if options.role == "train":  # test data have the same columns of words, in `options.categories`
            has_words = {name for file in self._files for name, value in file.partition.items() if _is_word(value)}
            self.words += tuple(name for name in chosen.features if name in has_words)
            chosen = replace(chosen, features=tuple(name for name in chosen.features if name not in has_words))
        self._features = chosen.features
        self.columns = self._features, self._target
        self.notes += tuple(f"{root}: {note}" for note in (*left_out(index, chosen), *chosen.notes))
        self._groups = [(file, group) for file in self._files for group in range(len(file.group_lengths))]
        self.units = tuple(length for file in self._files for length in file.group_lengths)
        self._bounds = bounds_of(list(self.units))
        self._used = (*self._features, self._target) if self._target else self._features
        texts = {field.name for field in self._files[0].schema if is_text(self._pyarrow, field.type)}
        with_words = [name for name in self._features if name in texts]
        advice = f". {advice_on_words(options, with_words)}" if with_words else ""
        self._dtype = np.result_type(
            np.float32, *{self._check(file, bool(options.trained_shape), advice) for file in self._files}
        )
        self._target_kind = common_kind(self._pyarrow, self._kinds(self._target))
        self._shapes = options.catalog.get("shapes", self._find_shapes)
        self._starts = bounds_of([math.prod(self._shapes[name]) for name in self._features])
        is_alone = len(self._features) == 1 and not self.words and self._shapes[self._features[0]]
        self.input_shape = self._shapes[self._features[0]] if is_alone else (int(self._starts[-1]),)
        self._width = max(sum(map(math.prod, self._shapes.values())), 1)
        if not options.trained_shape:
            self._batch_rows = max(_VALUES_FOR_TRAINING // self._width, 1)

    def __len__(self) -> int:
        return int(self._bounds[-1])

    @property
    def feature_names(self) -> tuple[str, ...]:
        """The columns; "column[0]", "column[1]", ... for the numbers of a list."""
        sizes = {name: math.prod(shape) for name, shape in self._shapes.items() if shape}
        return tuple(
            f"{name}[{place}]" if name in sizes else name
            for name in self._features
            for place in range(sizes.get(name, 1))
        )

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these ascending rows, from their row groups."""
        inputs = np.empty((len(rows), self._starts[-1]), self._dtype, "F" if self._is_streamed else "C")
        targets = []
        for file, places, table in self._tables(rows, self._used):
            for name, start, stop in zip(self._features, self._starts, self._starts[1:], strict=False):
                if name in file.partition:
                    inputs[places, start] = _partition_number(file, name)
                else:
                    inputs[places, start:stop] = self._numbers(rows[places], table, name)
            if self._target:
                targets.append(self._targets(file, rows[places], table))
        if self.marks.listed:
            inputs = self.marks.in_numbers(self.feature_names, inputs)
        inputs = inputs.reshape(len(rows), *self.input_shape)
        if not self._target:
            return inputs, no_targets(rows)
        return inputs, _joined(targets) if targets else self._no_targets()

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Targets at these ascending rows; no other column is read."""
        if not self._target:
            return no_targets(rows)
        targets = [
            self._targets(file, rows[places], table) for file, places, table in self._tables(rows, [self._target])
        ]
        return _joined(targets) if targets else self._no_targets()

    def read_words(self, rows: Indices, names: Sequence[str]) -> np.ndarray:
        """(n, names) values of these columns as words at these ascending rows, empty for missing ones."""
        parts = [np.empty((0, len(names)), np.str_)]
        for file, places, table in self._tables(rows, names):
            columns = [self._values(file, len(rows[places]), table, name) for name in names]
            words = [np.where(values == values, values.astype(np.str_), "") for values in columns]  # NaN is missing
            parts.append(np.stack(words, axis=1))
        return np.concatenate(parts)

    def read_columns(self, rows: Indices, names: Sequence[str]) -> dict[str, Any]:
        """Each column has the type that holds its values in all files."""
        arrow = self._pyarrow
        with reading(f"{self.name}: the columns {shown(names)}", arrow.ArrowException):
            self._column_types |= {name: self._column_type(name) for name in names if name not in self._column_types}
            parts = {name: [arrow.nulls(0, self._column_types[name])] for name in names}
            for file, places, table in self._tables(rows, [*parts]):
                for name, arrays in parts.items():
                    if name in file.partition:
                        value = file.partition[name]
                        column = arrow.repeat(None if value == _SPARK_NULL else value, len(rows[places]))
                    else:
                        column = table[name].combine_chunks()
                    arrays.append(column.cast(self._column_types[name]))
            return {name: arrow.concat_arrays(arrays) for name, arrays in parts.items()}

    def are_empty(self, rows: Indices) -> np.ndarray:
        """The values in the names of folders do not count."""
        names = [name for name in self.names if len(self._kinds(name)) == len(self._files)]
        is_empty = np.full(len(rows), bool(names))
        for _, places, table in self._tables(rows, names):
            for name in names:
                is_empty[places] &= empty_cells(self._pyarrow, table[name])
        return is_empty

    def where(self, row: int, position: int | None = None) -> str:
        """The file, the row in it, and the column."""
        piece, _, (local,) = next(by_piece(np.array([row]), self._bounds))
        file, group = self._groups[piece]
        place = f"{file.path}, row {sum(file.group_lengths[:group]) + int(local):,} (from 0)"
        return place if position is None else f"{place}, {self.position_name(position)}"

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """See `Source`."""
        name = self._names.pick(name)
        column = self.read_columns(rows, [name])[name]
        try:
            return self.marks.in_words(name, as_words(column.cast(self._pyarrow.string()).fill_null("")))
        except self._pyarrow.ArrowException:
            raise DataError(
                f'{self.name}, column "{name}" has type {column.type}, but needs numbers, words or times'
            ) from None

    def position_name(self, position: int) -> str:
        """The column."""
        return f'column "{self._target if position == TARGET else self.feature_names[position]}"'

    def _usual_target(self, options: SourceOptions, names: Names) -> str:
        """For a model without targets, "y" beside a number "x" is a coordinate of a point."""
        usual = usual_target(names.places)
        kinds = self._kinds({"y": "x", "Y": "X"}.get(usual, "")) if options.targets != "read" else []
        are_points = kinds and not list_lengths(self._pyarrow, kinds[0])
        return usual_target([name for name in names.places if name != usual]) if are_points else usual

    def _kinds(self, name: str) -> list[Any]:
        """The types of a column in the files that contain it."""
        return [
            file.schema.field(place).type for file in self._files for place in file.schema.get_all_field_indices(name)
        ]

    def _column_type(self, name: str) -> Any:
        """The common type of a column, without a dictionary; text for one that the names of folders give."""
        arrow = self._pyarrow
        for file in self._files:
            if name not in file.partition and name not in file.schema.names:
                raise DataError(f'{file.path} has no column "{name}", but other files of the folder have it')
        kinds = [kind.value_type if arrow.types.is_dictionary(kind) else kind for kind in self._kinds(name)]
        schemas = [arrow.schema({name: kind}) for kind in kinds or [arrow.string()]]
        return arrow.unify_schemas(schemas, promote_options="permissive").field(0).type

    def _find_shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of a value of each column that is used: () for a number; for lists, that of the first one."""
        shapes: dict[str, Any] = {}
        for name in self._used:
            kinds = [kind for kind in self._kinds(name) if not self._pyarrow.types.is_null(kind)]
            lengths = [list_lengths(self._pyarrow, kind) for kind in kinds]
            if len({*map(len, lengths)}) > 1:
                types = ", ".join(sorted({*map(str, kinds)}))
                raise DataError(f'{self.name}: column "{name}" has types that do not fit together: {types}')
            shapes[name] = lengths[0] if lengths else ()
        for piece, length in enumerate(self.units):
            if not (unknown := [name for name, shape in shapes.items() if None in shape]):
                break
            if not length:
                continue
            table = self._read_rows(piece, unknown, range(min(length, _HEAD_ROWS) if self._is_streamed else length))
            shapes |= {name: first_shape(table.column(name), len(shapes[name])) or shapes[name] for name in unknown}
        for name, shape in shapes.items():
            if not all(shape):
                raise DataError(f'{self.name}: column "{name}" has no list, or its first one is empty')
        return shapes

    def _numbers(self, rows: Indices, table: Any, name: str) -> np.ndarray:
        """A column of the table with these rows, (rows, numbers in each)."""

        def where(row: int) -> str:
            return f'{self.where(int(rows[row]))}, column "{name}"'

        return list_numbers(self._pyarrow, table.column(name), self._shapes[name], where)

    def _targets(self, file: _ParquetFile, rows: Indices, table: Any) -> np.ndarray:
        """The targets in the table with these rows."""
        if shape := self._shapes[self._target]:
            return self._numbers(rows, table, self._target).reshape(len(rows), *shape)
        return self._values(file, len(rows), table, self._target)

    def _read_footers(self, paths: FileList) -> list[tuple[Any, list[int]]]:
        """The schema of each file, and the lengths of its row groups."""
        footers: list[tuple[Any, list[int]]] = []
        for number in range(len(paths)):
            note_progress()
            try:
                with self._open(paths[number]) as file:
                    lengths = [file.metadata.row_group(group).num_rows for group in range(file.num_row_groups)]
                    schema = file.schema_arrow
            except (self._pyarrow.ArrowException, OSError) as error:
                raise DataError(f"{paths[number]} cannot be read as Parquet: {error}") from error
            if footers and schema.equals(last := footers[-1][0]) and pandas_index(schema) == pandas_index(last):
                schema = last  # so it is sent and kept once
            footers.append((schema, lengths))
        return footers

    def _open(self, path: Place, num_rows: int = 0) -> Any:
        """`num_rows`: of the row group that will be read."""
        is_remote = isinstance(path, RemotePath)  # then several columns are read with one request
        is_too_large = self._is_streamed and num_rows * self._width > _MOST_FETCHED
        key: tuple[object, ...] = (str(path),)
        if not isinstance(path, RemotePath):
            status = path.stat()
            key += status.st_size, status.st_mtime_ns
        footer = self._footers.get(key, self._last_footer.get(key))
        file = self._parquet.ParquetFile(
            opened(path),
            metadata=footer,
            page_checksum_verification=True,
            pre_buffer=is_remote and not is_too_large,
            buffer_size=_BUFFER_BYTES,
        )
        has_room = self._is_streamed and num_rows and file.num_row_groups > 1 and self._footer_bytes < _FOOTER_BYTES
        if key not in self._footers and (is_remote or has_room):
            self._footers[key] = file.metadata
            self._footer_bytes += file.metadata.serialized_size
        self._last_footer = {key: file.metadata}
        return file

    def _check(self, file: _ParquetFile, is_trained: bool, advice: str) -> np.dtype:
        """The dtype for the features of a file. Raises DataError if a column is missing or not numeric."""
        dtype, features = np.dtype(np.float32), {*self._features}
        for name in (*self._used, *self.words):
            if name in file.partition:
                if name in features and float(np.float32(value := _partition_number(file, name))) != value:
                    dtype = np.result_type(dtype, np.float64)  # dates such as 20240131
                continue
            places = file.schema.get_all_field_indices(name)
            if not places:
                raise DataError(
                    f'{file.path} has no column "{name}", but other files of the folder have it: select columns that '
                    "all files have with data.features and data.target"
                )
            if len(places) > 1:
                raise DataError(f'{file.path}: several columns are called "{name}": names must be unique')
            kind, where = file.schema.field(places[0]).type, f'{file.path}, column "{name}"'
            if name in features:
                dtype = np.result_type(dtype, numpy_dtype(self._pyarrow, kind, where, is_trained, advice))
            elif name == self._target and list_lengths(self._pyarrow, kind):
                numpy_dtype(self._pyarrow, kind, where)
        return dtype

    def _tables(self, rows: Indices, names: Sequence[str]) -> Iterator[tuple[_ParquetFile, slice, Any]]:
        """For each row group with some of these ascending rows: its file, their places, and a table of them.

        A streamed row group may give several, so that the rows between distant ones are never in memory together.
        """
        for piece, places, in_group in by_piece(rows, self._bounds):
            start = int(places[0])
            windows = (in_group - in_group[0]) // self._batch_rows
            for chosen in np.split(in_group, np.flatnonzero(np.diff(windows)) + 1) if self._is_streamed else [in_group]:
                span = range(chosen[0], chosen[-1] + 1)
                table = self._read_rows(piece, names, span)
                if table is not None and len(chosen) != len(span):
                    table = take_rows(self._pyarrow, table, chosen - span.start)
                yield self._groups[piece][0], slice(start, start + len(chosen)), table
                start += len(chosen)

    def _read_rows(self, piece: int, names: Sequence[str], span: range) -> Any:
        """A table with these rows of a row group; None if the folders give all columns."""
        file, group = self._groups[piece]
        columns = tuple(name for name in names if name not in file.partition)
        if not columns:
            return None
        cursor = self._cursors.pop(columns, None)
        if cursor is None or not cursor.reaches(piece, span.start):
            cursor = GroupCursor(piece, self._batches(file, group, columns))
        table = self._pyarrow.Table.from_batches([*cursor.read(span)])
        if lacking := {*columns} - {*table.column_names}:
            raise changed_file(file.path, f'no column "{min(lacking)}"', "it")
        if self._is_streamed or span.stop < self.units[piece]:  # the next range may begin here
            self._cursors[columns] = cursor
        return table

    def _batches(self, file: _ParquetFile, group: int, columns: Sequence[str]) -> Iterator[Any]:
        """The record batches of a row group. Raises DataError if it has too few."""
        expected = file.group_lengths[group]
        try:
            with self._open(file.path, expected) as parquet:
                if parquet.num_row_groups != len(file.group_lengths):
                    raise changed_file(
                        file.path, f"{parquet.num_row_groups:,} row groups", f"{len(file.group_lengths):,}"
                    )
                if (length := parquet.metadata.row_group(group).num_rows) != expected:
                    raise changed_file(file.path, f"{length:,} rows in row group {group}", f"{expected:,}")
                # The ranks of a node read at the same time, so additional threads in each would compete for the cores.
                yield from parquet.iter_batches(self._batch_rows, [group], columns, use_threads=False)
        except (self._pyarrow.ArrowException, OSError) as error:
            raise DataError(f"{file.path}: row group {group} cannot be read: {error}") from error
        raise DataError(f"{file.path}: row group {group} is damaged: it has fewer than {expected:,} rows")

    def _values(self, file: _ParquetFile, length: int, table: Any, name: str) -> np.ndarray:
        """A column of targets or categories."""
        if name in file.partition:
            value = file.partition[name]
            return self.marks.in_words(name, np.full(length, "" if value == _SPARK_NULL else value))
        column, where = table.column(name), f'{file.path}, column "{name}"'
        if column.null_count == len(column):  # only nulls here; other parts may define the type
            known = self._target_kind if name == self._target else None
            column = self._pyarrow.chunked_array([self._pyarrow.nulls(len(column), known or self._pyarrow.string())])
        values = target_values(self._pyarrow, column, where)
        # pandas stores whole numbers as real ones if some of them are missing.
        is_pandas = name == self._target and values.dtype.kind == "f" and self._no_targets().dtype.kind != "f"
        return self.marks.in_words(name, as_labels(values) if is_pandas else values)

    def _no_targets(self) -> np.ndarray:
        if shape := self._shapes[self._target]:
            return np.empty((0, *shape))
        if self._target_kind is None:
            return np.empty(0, np.str_)
        return empty_target(self._pyarrow, self._target_kind)


def open_source(options: SourceOptions) -> Parquet:
    """A Parquet file, or a folder of them."""
    return Parquet(options)


def _parquet_files(root: Place) -> tuple[PackedList, tuple[str, ...]]:
    """The files of a folder: *.parquet, and part-* with any extension, as some programs write; and notes."""
    if root.is_file():
        return FileList.entries_of(root, [root]), ()
    for log, kind in _TABLE_LOGS.items():
        if (root / log).is_dir():
            raise DataError(
                f"{root} is a {kind} table, whose folder also contains files that are no longer part of it (see "
                f"{log}): write the table to a folder of Parquet files"
            )
    listing = list_folder(root)
    chosen = [path for path in listing.files if path.suffix.lower() in _ENDINGS or path.name.startswith("part-")]
    if not chosen:
        raise DataError(f"{root} contains no Parquet files (*.parquet or part-*); {listing.describe()}")
    return FileList.entries_of(root, chosen), listing.notes_on_rest(chosen)


def _partition(path: Place, root: Place, schema: Any) -> dict[str, str]:
    """The values in the names of the folders between `root` and a file: `key=value` each, unless it has that column."""
    if path == root:
        return {}
    parts = (part.partition("=") for part in parts_below(root, path)[:-1])
    return {unquote(key): unquote(value) for key, equals, value in parts if equals and unquote(key) not in schema.names}


def _partition_number(file: _ParquetFile, name: str) -> float:
    value = file.partition[name]
    if value == _SPARK_NULL:
        return float("nan")
    if not is_number(value):  # training data have only numbers
        raise DataError(
            f'{file.path}: the partition column "{name}" is "{value}", which is not a number, '
            "but the training data have only numbers: add the column to data.categories"
        )
    return float(value)


def _is_word(value: str) -> bool:
    """Whether the value given by a folder is a word."""
    return value != _SPARK_NULL and not is_number(value)


def _joined(targets: list[np.ndarray]) -> np.ndarray:
    """The targets of all groups; integers become words if some group has missing ones, which are then an empty word."""
    if len({part.dtype.kind for part in targets}) > 1:
        targets = [part.astype(np.str_) for part in targets]
    return np.concatenate(targets)
