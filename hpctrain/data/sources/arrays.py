"""Samples in named arrays of equal length, from any container: NumPy files or HDF5."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import cache
from typing import Any, Literal, cast

import numpy as np

from hpctrain.base.notes import note_about
from hpctrain.data.clean import TARGET
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.order import Indices
from hpctrain.data.sources.aligned import Aligner, grid_of
from hpctrain.data.sources.files import Place, mapped, reading, release_pages
from hpctrain.data.sources.names import Names, Selection, choose_columns, choose_target, shown, usual_target
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import (
    Role,
    RowArray,
    Source,
    SourceOptions,
    StoredLayout,
    import_for,
    layout_of,
    no_targets,
)
from hpctrain.errors import DataError

_VALIDATION = ("_val", "_valid", "_validation", "_dev")
_HELD_OUT = ("_test", "_val", "_validation")  # beside "y", "y_valid" may be a mask, and "y_dev" a deviation
_FEW_ARRAYS = 12
_MANY_ROWS, _MANY_BYTES = 2**12, 2**20
_SPARSE = 2**10  # releasing the pages of so many rows takes about as long as reading one
_BLOCK_BYTES = 2**14  # of an encrypted file, and of a request through a remote file object


class RemoteRows:
    """An array at a URL, of which only the requested rows are read."""

    def __init__(self, path: RemotePath, offset: int, shape: tuple[int, ...], dtype: np.dtype) -> None:
        """`offset`: position of the values in the file. Raises ValueError if it has too few."""
        self.shape, self.dtype = shape, dtype
        self._path, self._offset = path, offset
        self._row_bytes = math.prod(shape[1:]) * dtype.itemsize
        _check_length(offset + shape[0] * self._row_bytes, path.num_bytes())

    def __getitem__(self, rows: Indices) -> np.ndarray:
        """The rows with these numbers, in this order. Raises DataError."""
        with reading(str(self._path)):
            found = self._path.read_rows(self._offset + rows * self._row_bytes, self._row_bytes)
        return found.view(self.dtype).reshape(len(rows), *self.shape[1:])


def rows_at(
    path: Place,
    offset: int,
    shape: tuple[int, ...],
    dtype: np.dtype,
    order: Literal["F", "C"] = "C",
    map_file: Callable[[Place], np.ndarray] = mapped,
) -> np.ndarray | RemoteRows:
    """The array whose values begin at `offset` of a file: mapped read-only, or read by rows from a URL.

    Raises ValueError or OSError if that is not possible.
    """
    if 0 in shape:  # nothing to map
        return np.empty(shape, dtype)
    if not isinstance(path, RemotePath):
        content = map_file(path)
        _check_length(offset + math.prod(shape) * dtype.itemsize, len(content))
        return np.ndarray(shape, dtype, content, offset, order=order)
    if order == "F":
        raise ValueError("it is stored in column order, but rows are read: save np.ascontiguousarray of it")
    return RemoteRows(path, offset, shape, dtype)


def least_read(path: Place, num_bytes: int) -> int:
    """About how many bytes are read to get so many from a random position of an open file."""
    return num_bytes + _BLOCK_BYTES if isinstance(path, RemotePath) else num_bytes


def _take(array: RowArray, rows: Indices) -> np.ndarray:
    """`array[rows]`. Ascending rows are of a pass, or for the node's copy: the file must not stay resident."""
    if not isinstance(array, np.ndarray) or not len(rows) or not (rows[1:] > rows[:-1]).all():
        return array[rows]
    span = array[rows[0] : rows[-1] + 1]
    if len(rows) < _MANY_ROWS and len(rows) * array[0].nbytes < max(_MANY_BYTES, span.nbytes // _SPARSE):
        return cast(np.ndarray, array[rows])
    taken: np.ndarray = span.copy() if len(span) == len(rows) and span.flags.c_contiguous else array[rows]
    release_pages(span)
    return taken


def _check_length(expected: int, found: int) -> None:
    if expected > found:
        raise ValueError(f"its header specifies {expected:,} bytes, but it has {found:,}")


class ArraySource(Source):
    """A single array of features unchanged, or several, flattened and joined in the order of their names.

    Targets: (n,) integers or words are classes; (n,) or (n, outputs) reals are the values of a regression.
    """

    load: Callable[[str], RowArray]  # opens one of `names`
    split_array: RowArray | None = None  # that of data.split_column

    def __init__(
        self,
        where: Place,
        features: Mapping[str, RowArray],
        target: tuple[str, RowArray] | None,
        notes: tuple[str, ...] = (),
        *,
        has_test_data: bool = False,
        are_values: bool = False,
    ) -> None:
        self.name, self.files = str(where), [where]
        if not features:
            raise DataError(f"{where} has no columns of words: data.categories only works with CSV and Parquet")
        self.notes = notes
        self.has_test_data = has_test_data
        self._features = dict(features)
        self._target_name = target[0] if target else ""
        self._target: RowArray | None = target[1] if target else None
        self._are_values = are_values
        self._check()
        grids = {name: grid_of(rows) for name, rows in features.items()}
        self.grids: GridRecord = GridRecord(grids, grid_of(target[1]) if target else None)
        shapes = [rows.shape[1:] for rows in self._features.values()]
        self._widths = [int(np.prod(shape)) for shape in shapes]
        self.input_shape = shapes[0] if len(shapes) == 1 and shapes[0] else (sum(self._widths),)
        arrays = self._arrays().values()
        self.has_gaps = any(rows.dtype.kind in "fUS" or getattr(rows, "has_gaps", False) for rows in arrays)
        self.decoded_arrays = tuple(filter(None, (getattr(rows, "decoded", None) for rows in arrays)))

    def __len__(self) -> int:
        return next(iter(self._features.values())).shape[0]

    def part(self, rows: range, targets: bool) -> ArraySource | None:
        """For a single mapped array of images: a view of it."""
        images, *others = self._features.values()
        arrays = [images, *([self._target] if targets else [])]
        if others or not all(isinstance(its, np.ndarray) and its.ndim > 2 for its in arrays):
            return None
        cut, *cut_target = (its[..., rows.start : rows.stop, :] for its in arrays)  # type: ignore[index]
        part = copy(self)
        part._features = dict.fromkeys(self._features, cut)
        part._target = cut_target[0] if cut_target else self._target
        part.input_shape = cut.shape[1:]
        return part

    def of_features(self, features: range) -> ArraySource | None:
        """For a single mapped array: a view of it."""
        array, *others = self._features.values()
        if others or not isinstance(array, np.ndarray):
            return None
        part = copy(self)
        cut = array.reshape(len(array), self._widths[0])[:, features.start : features.stop]
        part._features, part.input_shape = dict.fromkeys(self._features, cut), (len(features),)
        return part

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows; features of different dtypes are converted to a common one that represents all
        exactly.
        """
        parts = [_take(array, rows) for array in self._features.values()]
        if len(parts) > 1:
            flat = [part.reshape(len(rows), width) for part, width in zip(parts, self._widths, strict=True)]
            parts = [np.concatenate(flat, axis=1)]
        return parts[0].reshape(len(rows), *self.input_shape), self.read_targets(rows)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Targets at these rows."""
        if self._target is None:
            return no_targets(rows)
        targets = np.asarray(_take(self._target, rows))
        if targets.dtype.kind == "S":
            with reading(f'{self.name}: the text of array "{self._target_name}"'):
                targets = np.char.decode(targets, "utf-8")
        if self._are_values and targets.dtype.kind in "bui" and math.prod(targets.shape[1:]) > 1:
            return targets.astype(np.float64)
        return targets.reshape(len(rows)) if targets.ndim == 2 and targets.shape[1] == 1 else targets

    def read_columns(self, rows: Indices, names: Sequence[str]) -> dict[str, Any]:
        """Arrays with one number or word for each sample."""
        columns = {}
        for name in names:
            array = self.load(name)
            if array.shape != (len(self),):
                raise DataError(f'{self.name}: "{name}" has the shape {[*array.shape]}, not one value for each sample')
            with reading(f'{self.name}: array "{name}"'):
                values = array.masked(rows) if hasattr(array, "masked") else _take(array, rows)
                native = values.astype(values.dtype.newbyteorder("="))
                if native.dtype.kind == "M" and np.datetime_data(native.dtype)[0] in ("Y", "M", "W", "h", "m"):
                    native = native.astype("datetime64[s]")  # Arrow has no such units
                columns[name] = import_for("npy", "pyarrow", "pyarrow").array(native)
        return columns

    def layouts(self) -> list[StoredLayout]:
        """See `Source`."""
        return [*map(layout_of, self._arrays().values())]

    def column_metadata(self, name: str) -> dict[str, str]:
        """See `Source`."""
        return getattr(self.load(name), "metadata", {})

    def read_column(self, rows: Indices, name: str) -> np.ndarray:
        """See `Source`."""
        array = self.split_array
        if array is None:
            return super().read_column(rows, name)
        if array.shape not in ((len(self),), (len(self), 1)):
            raise DataError(
                f'{self.name}: array "{name}" has the shape {list(array.shape)}, but data.split_column needs one '
                f"value for each of the {len(self):,} samples"
            )
        values = _take(array, rows).reshape(len(rows))
        if values.dtype.kind == "S":
            values = np.char.decode(values, "utf-8", "backslashreplace")
        return values.astype(np.str_)

    def position_name(self, position: int) -> str:
        """The name of the array, and the position in it."""
        if position == TARGET:
            return f'array "{self._target_name}"'
        if len(self._features) == 1:
            return f'array "{next(iter(self._features))}", {super().position_name(position)}'
        number = int(np.searchsorted(np.cumsum(self._widths), position, side="right"))
        return f'array "{list(self._features)[number]}"'

    def _arrays(self) -> dict[str, RowArray]:
        return self._features if self._target is None else {**self._features, self._target_name: self._target}

    def _check(self) -> None:
        """Raise DataError if arrays do not fit together, or are not numeric."""
        for name, rows in self._arrays().items():
            if not rows.shape:
                raise DataError(f'{self.name}: "{name}" is a single value, but must have one row for each sample')
        lengths = {name: rows.shape[0] for name, rows in self._arrays().items()}
        if len(set(lengths.values())) > 1:
            one_of_each = {length: name for name, length in reversed(lengths.items())}
            examples = lengths if len(lengths) < _FEW_ARRAYS else {name: size for size, name in one_of_each.items()}
            found = shown([f"{name} {length:,}" for name, length in examples.items()])
            raise DataError(
                f"{self.name}: the arrays differ in their numbers of samples ({found}); select matching arrays with "
                "data.features and data.target"
            )
        for name, rows in self._features.items():
            if rows.dtype.kind not in "buif":
                raise DataError(f'{self.name}: array "{name}" is {rows.dtype}, but inputs must be real numbers')
        if self._target is None:
            return
        kind, axes = self._target.dtype.kind, len(self._target.shape)
        if kind not in "buifUS":
            raise DataError(
                f'{self.name}: array "{self._target_name}" is of {self._target.dtype}, which cannot be a target'
            )
        is_real = kind == "f" or (self._are_values and kind in "bui")
        if not is_real and (axes > 2 or (axes == 2 and self._target.shape[1] != 1)):
            raise DataError(
                f'{self.name}: the targets "{self._target_name}" are of {self._target.dtype} and shape '
                f"{list(self._target.shape)}; classes need one integer or word per sample, a regression real "
                "numbers of shape [samples, outputs], or fields; for several labels set "
                "training.loss=binary_cross_entropy"
            )


def choose_arrays(
    options: SourceOptions,
    names: Names,
    num_axes: Callable[[str], int],
    no_features: Callable[[str, Sequence[str]], Collection[str]] = lambda target, names: (),
    coordinates: Collection[str] = (),
) -> Selection:
    """Select features and target among arrays.

    If there are separate training and test arrays (`x_train`, `x_test`), those of the role are used. `no_features`
    returns, for a target, those of some arrays that are only used on request. `coordinates` may be called "y" too.
    """
    role, places = options.role, names.places
    asked = replace(
        options,
        features=tuple(name_for(role, name, places) for name in options.features),
        target=name_for(role, options.target, places),
        ignore=tuple(name_for(role, name, places) for name in options.ignore),
        split_column=name_for(role, options.split_column, places),
    )
    if options.trained_shape and asked.features and options.takes_held_out:
        features, target = held_out_arrays(asked.features, asked.target, places) or (asked.features, asked.target)
        asked = replace(asked, features=features, target=target)
    other: Role = "test" if role == "train" else "train"
    for_others = {
        f"{name.removesuffix('_train')}{end}" for name in places for end in _VALIDATION if name.endswith("_train")
    }
    for_others |= {name for name in places if name.endswith(f"_{other}")}
    for_others -= {*asked.features, asked.target, *asked.ignore}
    here = Names((name for name in places if name not in for_others), names.what, names.where)
    stems = {name.removesuffix(f"_{role}"): name for name in here.places}
    for x, y in ("xy", "XY"):
        are_points = options.targets != "read" and x in stems and y in stems and num_axes(stems[x]) == 1
        if are_points or y in coordinates:
            stems.pop(y, None)
    try:
        target = choose_target(asked, here, stems.get(usual_target(stems), ""))
        unused = [] if asked.features else [*no_features(target, [*here.places])]
        for end in _HELD_OUT:
            if f"{target}{end}" in places and not options.is_unchecked:
                unused += [f"{name}{end}" for name in here.places if f"{name}{end}" in places]
        return choose_columns(asked, here, target, unused)
    except DataError as error:
        if role == "train" or options.trained_shape:  # the new data of `evaluate` and `predict` are no data.test_path
            raise
        raise DataError(
            f"{error}. If the arrays of data.test_path have other names than those of training, name them with "
            "data.test_target and data.test_features"
        ) from None


def array_source(
    options: SourceOptions, names: Names, chosen: Selection, load: Callable[[str], RowArray], notes: Sequence[str] = ()
) -> ArraySource:
    """The selected arrays as samples. They have test data if there are `held_out_arrays`."""
    features = {name: load(name) for name in chosen.features}
    target = (chosen.target, load(chosen.target)) if chosen.target else None
    used = [*features, chosen.target] if chosen.target else features
    has_test = all(name_for("test", name, names.places) != name for name in used)
    if not options.is_unchecked:
        has_test = has_test or held_out_arrays(chosen.features, chosen.target, names.places) is not None
    has_test = has_test and options.role == "train"
    if not has_test and (unused := [f'"{name}_test"' for name in used if f"{name}_test" in names.places]):
        notes = [*notes, f"no test data are taken from {shown(unused)}"]
    aligner = Aligner(options.trained_grids, options.other_grid)
    features, target = aligner.arrays(features, target)
    aligner.check(names.where)
    all_notes = tuple(note_about(names.where, note) for note in (*notes, *aligner.notes, *chosen.notes))
    source = ArraySource(
        names.where, features, target, all_notes, has_test_data=has_test, are_values=options.are_values
    )
    source.arrays = tuple(features), chosen.target
    source.grids = replace(source.grids, accepted=tuple(aligner.differences))
    source.names = [*names.places]
    source.load = cache(load)
    source.column_use = chosen.use_of(names)
    if options.split_column and options.role == "train":
        source.split_array = load(names.pick(name_for("train", options.split_column, names.places)))
    return source


def held_out_arrays(features: Sequence[str], target: str, names: Collection[str]) -> tuple[tuple[str, ...], str] | None:
    """The features and the target for validation, such as `x_test` for `x` or `x_train`; None if one of them lacks."""
    is_named_train = all(name.endswith("_train") for name in features)
    for end in ("_test", *_VALIDATION) if is_named_train else _HELD_OUT:
        partners = {name: f"{name.removesuffix('_train')}{end}" for name in (*features, target) if name}
        if partners and all(partner in names for partner in partners.values()):
            return tuple(partners[name] for name in features), partners.get(target, "")
    return None


def name_for(role: Role, name: str, names: Collection[str]) -> str:
    """The array that a name refers to: `x` may stand for `x_train`, and on test data `x_train` for `x_test`."""
    stem = name.removesuffix("_train") if role == "test" else name
    preferred = [name, f"{name}_{role}"] if stem == name else [f"{stem}_test", name, stem]
    return next((candidate for candidate in preferred if candidate in names), name)
