"""The interface of all sources of samples."""

from __future__ import annotations

import importlib
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

import numpy as np

from hpctrain.data.clean import TARGET
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.order import Indices, SampleOrder, hold_out
from hpctrain.data.rows import Rows, RowsAt
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.csv_numbers import NumberFormat
from hpctrain.data.sources.decoded_array import DecodedArray
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.marks import Marks
from hpctrain.errors import DataError, EnvironmentProblem

Role = Literal["train", "test"]
OtherGrid = Literal["refuse", "accept", "regions", "new run", "as stored"]


@dataclass(frozen=True)
class SourceOptions:
    """The options for opening a source.

    Attributes:
        path: a file or a folder, or the URL of one.
        role: "train" or "test": some folders and archives contain both.
        features: columns or arrays used as inputs; empty: all except the target.
        target: column or array to predict; empty: the default of the source.
        context: bytes in a sample of text.
        categories: text columns that are used besides the features.
        delimiter: of the values in a CSV; empty: detected.
        header: whether the first record of a CSV contains the names of its columns; "auto": detected.
        decimal: the decimal mark of a CSV; empty: detected.
        number_format: for a CSV that does not show its own: that of the other files of the job.
        encoding: of a CSV; empty: UTF-8.
        skip_lines: lines at the beginning of a CSV that are not read.
        grid: rows and columns of computed fields.
        targets: "ignored": the model uses none, but labels that the data may have are no inputs; "absent": there are
            none.
        num_inputs: numbers in a sample, if the job says it; else 0.
        netcdf: which conventions of netCDF apply to an HDF5 file.
        are_values: the loss takes no classes, so a sample may have several whole numbers as targets.
        trained_shape: of a sample, if the data are for a model that is trained already.
        is_streamed: ranges of rows are read, mostly in ascending order, and memory must not grow with the files.
        ignore: columns or arrays that are no inputs. Test data need not have them.
        split_column: the same, unless it is among the features or categories.
        trained_grids: those by which arrays are read; None: as they are stored.
        other_grid: `data.changed`, for what cannot be aligned. The files that a run begins with may cover several
            "regions", in the same units. A "new run" from initial weights takes other grids and shapes. A run that
            has no record of its grids reads all files "as stored".
        marks: of missing values in a table; each table needs its own, which counts them.
        trained_columns, trained_target: the names in the training data, for a CSV without a header.
        empty_rows: those of a CSV that are samples; "inner": those above the last row with a value.
        totals, unwritten, legacy_files, legacy_netcdf, legacy_reading, is_unchecked: see `Data`.
        takes_held_out: whether new data for a trained model are `x_test`, in a file that has it beside `x`.
        catalog: of these files; `kinds.open_source` sets it.
    """

    path: str
    role: Role = "train"
    features: tuple[str, ...] = ()
    target: str = ""
    context: int = 64
    categories: tuple[str, ...] = ()
    delimiter: str = ""
    header: bool | Literal["auto"] = "auto"
    grid: tuple[int, ...] = (128, 128)
    targets: Literal["read", "ignored", "absent"] = "read"
    num_inputs: int = 0
    netcdf: str = "all"
    decimal: str = ""
    number_format: NumberFormat | None = None
    encoding: str = ""
    skip_lines: int = 0
    are_values: bool = False
    trained_shape: tuple[int, ...] = ()
    is_streamed: bool = False
    ignore: tuple[str, ...] = ()
    split_column: str = ""
    trained_grids: GridRecord | None = None
    other_grid: OtherGrid = "refuse"
    marks: Marks = field(default_factory=Marks, compare=False, repr=False)
    trained_columns: tuple[str, ...] = ()
    trained_target: str = ""
    empty_rows: Literal["none", "inner", "all"] = "none"
    totals: Literal["refuse", "drop", "keep"] = "keep"
    unwritten: Literal["refuse", "accept"] = "refuse"
    is_unchecked: bool = False
    takes_held_out: bool = True
    legacy_files: bool | Literal["listing"] = False
    legacy_netcdf: bool = False
    legacy_reading: bool = False
    catalog: Catalog = field(default_factory=Catalog, compare=False, repr=False)


@dataclass(frozen=True)
class ColumnUse:
    """The names of the columns, arrays or fields that the model gets, predicts, and does not see."""

    inputs: tuple[str, ...]
    target: str
    unused: tuple[str, ...]


@dataclass(frozen=True)
class StoredLayout:
    """How the rows of an array are stored.

    Attributes:
        row_bytes: of one row, not compressed.
        least_read: bytes, not compressed, that are read to get a random row; 0 if a cache soon has all rows.
        height: rows in a chunk; 1 without chunks.
        file_starts: the first row of each file, from which its chunks count.
    """

    row_bytes: int
    least_read: int
    height: int = 1
    file_starts: tuple[int, ...] = (0,)


class RowArray(Protocol):
    """An array that is read by rows: a NumPy array, mapped or not, or an object with the same indexing."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape, with rows as the first axis."""

    @property
    def dtype(self) -> np.dtype:
        """Dtype of the values."""

    def __getitem__(self, rows: Indices, /) -> np.ndarray:
        """The rows with these numbers, in this order."""


class Source(ABC):
    """Samples, numbered from 0 in the order in which they are stored.

    Attributes:
        name: used in messages.
        input_shape: of one sample's inputs.
        random_access: samples can be read individually in any order. Otherwise rows must ascend, and each rank should
            read what it needs only once.
        units: number of samples in each piece that is read as a whole, in order; empty if samples are read
            individually.
        has_gaps: values may be missing or infinite.
        is_tokens: inputs are token numbers: they stay integers, neither scaled nor normalised.
        decoded_when_read: reading needs so much computation that it is not done in advance for data that may not be
            used.
        decoded_arrays: those of its arrays that are costly to read by row, and that it reads from a copy if they get
            one.
        has_real_targets: targets are known to be values without reading them.
        labels: all class labels, sorted, if they are known without reading the targets; None: read them.
        words: text columns used as inputs: `SourceOptions.categories` as the file spells them, and others.
        columns: the selected features and target, if the same must be found in test data; None: unnamed.
        arrays: the same for the arrays of an archive or a folder.
        grids: of these arrays, as they are read; None for other data.
        names: of all columns or arrays, used or not.
        column_use: None if the data have no names.
        number_format: how numbers are written, if they are text.
        marks: of missing values; None if the data are no table.
        has_raw_targets: targets may be words such as "NA", which are missing values if all others are numbers.
        has_test_data: the same path also has test samples, for the role "test".
        notes: messages for the user.
        files: all that hold its samples; None for built-in data, and if the files are not known.
        reopen: opens it again with its catalog, without other ranks; `kinds.open_source` sets it.
    """

    name: str
    input_shape: tuple[int, ...]
    random_access: bool = True
    units: tuple[int, ...] = ()
    has_gaps: bool = False
    is_tokens: bool = False
    decoded_when_read: bool = False
    decoded_arrays: tuple[DecodedArray, ...] = ()
    has_real_targets: bool = False
    labels: np.ndarray | None = None
    words: tuple[str, ...] = ()
    columns: tuple[tuple[str, ...], str] | None = None
    arrays: tuple[tuple[str, ...], str] = ((), "")
    grids: GridRecord | None = None
    names: Sequence[str] = ()
    column_use: ColumnUse | None = None
    number_format: NumberFormat | None = None
    marks: Marks | None = None
    has_raw_targets: bool = False
    has_test_data: bool = False
    notes: tuple[str, ...] = ()
    files: Iterable[Place] | None = None
    reopen: Callable[[], Source]

    @abstractmethod
    def __len__(self) -> int:
        """Number of samples in the source."""

    @abstractmethod
    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Inputs (n, *input_shape) and targets of the samples at these rows; n may be 0.

        Inputs are numbers of any real dtype. Targets are integers or words (class labels), (n,), or (n, context) for
        text; or real numbers, (n,) or (n, outputs). A missing input is NaN, a missing target NaN or an empty word.
        Targets that are not read are (n, 0). Raises DataError.
        """

    @property
    def feature_names(self) -> tuple[str, ...]:
        """For a table, the name of each number in a sample, in order; empty for other data."""
        return self.columns[0] if self.columns else ()

    def part(self, rows: range, targets: bool) -> Source | None:
        """The same samples, restricted to these rows of their images, (..., height, width).

        `targets`: whether targets, which have the same height, are restricted too. None: the source can only read whole
        ones.
        """
        return None

    def of_features(self, features: range) -> Source | None:
        """The same samples, flattened and restricted to these numbers. None: the source can only read whole ones."""
        return None

    def read_columns(self, rows: Indices, names: Sequence[str]) -> dict[str, Any]:
        """Some of `self.names` at consecutive rows, unchanged, as arrays of Arrow."""
        raise DataError(f"{self.name} has no columns")

    def as_stored(self) -> Source:
        """The source that reads the files, if this one only converts its samples."""
        return self

    def layouts(self) -> list[StoredLayout]:
        """Those of the arrays with the inputs and targets; empty for other data. Ask `as_stored()`."""
        return []

    def column_metadata(self, name: str) -> dict[str, str]:
        """The "units" and the "calendar" of one of `self.names`, if the file states them."""
        return {}

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Only the targets, as returned by `read`, for sources where that is faster."""
        return self.read(rows)[1]

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """The values of a column or an array at these ascending rows, as (n,) words. Raises DataError."""
        raise DataError(f'{self.name} has no column "{name}": data.path must be a table, or hold several named arrays')

    def are_empty(self, rows: Indices) -> np.ndarray:
        """Which of these ascending rows of a table have nothing in any column, used or not."""
        return np.zeros(len(rows), bool)

    def skipped_rows(self) -> Indices:
        """The empty rows of a table that have no number here, ascending, as counted with all other rows."""
        return np.empty(0, np.int64)

    def split(self, rows: Rows, fraction: float, seed: int, order: SampleOrder = "auto") -> tuple[Rows, Rows]:
        """Divide ascending rows into training rows and test rows: about `fraction` of them for testing, selected by
        the seed.
        """
        train, test = hold_out(len(rows), fraction, seed, order)
        return RowsAt(rows, train), RowsAt(rows, test)

    def where(self, row: int, position: int | None = None) -> str:
        """A description, for messages, of a sample and the flat `position` in its inputs, or `TARGET`."""
        sample = f"{self.name}, sample {row:,} (from 0)"
        return sample if position is None else f"{sample}, {self.position_name(position)}"

    def position_name(self, position: int) -> str:
        """A description, for messages, of a flat position in a sample's inputs, or `TARGET`."""
        if position == TARGET:
            return "the target"
        return f"position {[int(index) for index in np.unravel_index(position, self.input_shape)]}"


def by_piece(rows: Indices, bounds: np.ndarray) -> Iterator[tuple[int, Indices, Indices]]:
    """Sort rows by the piece (file, row group) that contains them; piece k contains rows `bounds[k]` to `bounds[k +
    1]`.

    `bounds` is (pieces + 1,) int64, as returned by `bounds_of`. Yields the piece, the places of its rows in `rows`, and
    the same rows counted from the start of the piece.
    """
    pieces = np.searchsorted(bounds, rows, side="right") - 1
    order = np.argsort(pieces, kind="stable")
    for places in np.split(order, np.flatnonzero(np.diff(pieces[order])) + 1):
        if len(places):
            piece = int(pieces[places[0]])
            yield piece, places, rows[places] - bounds[piece]


def bounds_of(lengths: list[int]) -> np.ndarray:
    """Start and end of consecutive pieces with these lengths: (pieces + 1,) int64."""
    return np.concatenate([[0], np.cumsum(lengths, dtype=np.int64)]).astype(np.int64)


def layout_of(array: RowArray) -> StoredLayout:
    """The layout that an array states; else its rows are stored one after the other."""
    row_bytes = math.prod(array.shape[1:]) * array.dtype.itemsize
    return array.layout() if hasattr(array, "layout") else StoredLayout(row_bytes, row_bytes)


def no_targets(rows: Indices) -> np.ndarray:
    """The targets of samples that have none: (n, 0)."""
    return np.empty((len(rows), 0))


def without_names(options: SourceOptions, source: str) -> None:
    """Raise DataError if features or a target are named and the source has no names."""
    if options.features or options.target:
        raise DataError(f'data.features and data.target select by name, but data.source = "{source}" has no names')


def import_for(source: str, module: str, package: str) -> Any:
    """Import a module that only some sources need. Raises EnvironmentProblem if its package is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise EnvironmentProblem(
            f'data.source = "{source}" needs {package}, which cannot be imported ({error}); '
            f"install it with: pip install hpctrain[data] {package}"
        ) from error
