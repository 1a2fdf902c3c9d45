"""Converts Arrow's columns to NumPy arrays. `pyarrow` is an argument: only jobs that read Parquet import it."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpctrain.errors import DataError


def pandas_index(schema: Any) -> list[str]:
    """The columns that were the index of a pandas data frame."""
    said = json.loads((schema.metadata or {}).get(b"pandas", b"{}"))
    return [
        name for name in said.get("index_columns", []) if isinstance(name, str) and schema.get_all_field_indices(name)
    ]


def list_lengths(pyarrow: Any, kind: Any) -> tuple[int | None, ...]:
    """The lengths of the nested lists of a type, None where the type does not fix it; empty if it is not a list."""
    kind = getattr(kind, "storage_type", kind)
    if pyarrow.types.is_fixed_size_list(kind):
        return kind.list_size, *list_lengths(pyarrow, kind.value_type)
    is_list = pyarrow.types.is_list(kind) or pyarrow.types.is_large_list(kind)
    return (None, *list_lengths(pyarrow, kind.value_type)) if is_list else ()


def first_shape(column: Any, depth: int) -> tuple[int, ...] | None:
    """The lengths of the first of the lists in a column, which are nested `depth` deep; None if all are null."""
    shape, array = [], _array(column)
    for _ in range(depth):
        if not len(array := array.drop_null()):
            return None
        array = _array(array[0].values)
        shape.append(len(array))
    return tuple(shape)


def numpy_dtype(pyarrow: Any, kind: Any, where: str, is_trained: bool = False, advice: str = "") -> np.dtype:
    """The NumPy dtype of a column of numbers, or of lists of them. Raises DataError for any other column."""
    declared = kind
    for _ in list_lengths(pyarrow, kind):
        kind = getattr(kind, "storage_type", kind).value_type
    if pyarrow.types.is_decimal(kind) or pyarrow.types.is_null(kind):
        return np.dtype(np.float64)
    if _is_whole(pyarrow, kind) or pyarrow.types.is_floating(kind):
        # With pyarrow 16, `to_pandas_dtype` needs pandas.
        return np.dtype(f"float{kind.bit_width}" if pyarrow.types.is_floating(kind) else str(kind))
    if is_trained:
        raise DataError(f"{where} has type {declared}, but the model was trained with numbers: convert the column")
    raise DataError(
        f"{where} has type {declared}, but inputs must be numbers: remove it from data.features, or add it to "
        f"data.categories if it contains words{advice}"
    )


def numbers(pyarrow: Any, column: Any) -> np.ndarray:
    """A column of numbers as (n,) float64; null becomes NaN."""
    return _as_numpy(column.cast(pyarrow.float64(), safe=False))


def list_numbers(pyarrow: Any, column: Any, shape: tuple[int, ...], where: Callable[[int], str]) -> np.ndarray:
    """A column of numbers or of lists of this shape as (n, numbers in a row) float64; null becomes NaN.

    Raises DataError, with `where` its row is, for a list of another length.
    """
    if not shape:
        return numbers(pyarrow, column)[:, None]
    array = _array(column)
    values = np.full((len(array), math.prod(shape)), np.nan)
    if array.null_count == len(array):
        return values
    rows = np.flatnonzero(array.is_valid().to_numpy(zero_copy_only=False))
    if pyarrow.types.is_fixed_size_list(array.type):
        lengths = np.full(len(rows), array.type.list_size)
    else:
        lengths = np.diff(array.offsets.to_numpy())[rows]
    if (differs := lengths != shape[0]).any():
        first = differs.argmax()
        raise DataError(
            f"{where(int(rows[first]))}: a list of {lengths[first]:,} values, but the first one has {shape[0]:,}: "
            "pad all lists to the same length"
        )
    inner = list_numbers(pyarrow, array.flatten(), shape[1:], lambda place: where(int(rows[place // shape[0]])))
    values[rows] = inner.reshape(len(rows), values.shape[1])
    return values


def target_values(pyarrow: Any, column: Any, where: str) -> np.ndarray:
    """A column of targets, (n,): integers, float64 with NaN for null, or words with an empty word for null.

    Integers become words if some are null. Raises DataError for a type that cannot be a target.
    """
    kind = column.type
    if _is_real(pyarrow, kind):
        return numbers(pyarrow, column)
    if pyarrow.types.is_boolean(kind):
        column = column.cast(pyarrow.int64())
    elif not (_is_whole(pyarrow, kind) or is_text(pyarrow, kind)):
        raise DataError(f"{where} has type {kind}, but targets and categories must be numbers or words")
    if pyarrow.types.is_integer(kind) and not column.null_count:
        return _as_numpy(column)
    try:
        words = column.cast(pyarrow.string()).fill_null("")
    except pyarrow.ArrowInvalid as error:
        raise DataError(f"{where}: not readable as text: {error}") from error
    return as_words(words)


def empty_cells(pyarrow: Any, column: Any) -> np.ndarray:
    """Which values of a column a CSV file would have as empty cells: null, NaN, and a text without characters."""
    if is_text(pyarrow, column.type):
        return np.asarray(column.cast(pyarrow.large_binary()).fill_null(b"").to_numpy() == b"")
    return np.asarray(column.is_null(nan_is_null=True).to_numpy())


def as_words(column: Any, convert: Callable[[str], str] = str) -> np.ndarray:
    """A column of texts without nulls as (n,) words; each distinct one is converted once."""
    encoded = _array(column).dictionary_encode()
    distinct = np.array([*map(convert, encoded.dictionary.to_pylist())], np.str_)
    return np.asarray(distinct[encoded.indices.to_numpy()])


def take_rows(pyarrow: Any, table: Any, rows: np.ndarray) -> Any:
    """Some rows of a table. Arrow cannot take them from views of strings."""
    is_view = pyarrow.types.is_string_view
    fields = [field.with_type(pyarrow.string()) if is_view(field.type) else field for field in table.schema]
    return table.cast(pyarrow.schema(fields)).take(rows)


def common_kind(pyarrow: Any, kinds: Sequence[Any]) -> Any:
    """The common type of a column with these types in the files of a table; None if it is null in all files.

    If values are missing in a file, pandas writes null or real numbers, even if other files have integers.
    """
    known = [kind for kind in kinds if not pyarrow.types.is_null(kind)]
    return min(known, key=lambda kind: (not is_text(pyarrow, kind), _is_real(pyarrow, kind)), default=None)


def empty_target(pyarrow: Any, kind: Any) -> np.ndarray:
    """An empty target column of this type: (0,) float64 for real numbers, else int64."""
    return np.empty(0, np.float64 if _is_real(pyarrow, kind) else np.int64)


def _array(column: Any) -> Any:
    """A column in one piece; for an extension type, such as a tensor, the lists in which it is stored."""
    array = column.combine_chunks() if hasattr(column, "chunks") else column
    return getattr(array, "storage", array)


def _as_numpy(column: Any) -> np.ndarray:
    """A column of numbers. Arrow's `to_numpy` imports pandas, which is slow, so it serves only for nulls."""
    return np.asarray(column) if column.null_count or not len(column) else np.from_dlpack(_array(column))


def _is_real(pyarrow: Any, kind: Any) -> bool:
    return bool(pyarrow.types.is_floating(kind) or (pyarrow.types.is_decimal(kind) and kind.scale > 0))


def _is_whole(pyarrow: Any, kind: Any) -> bool:
    return bool(pyarrow.types.is_integer(kind) or pyarrow.types.is_boolean(kind) or pyarrow.types.is_decimal(kind))


def is_text(pyarrow: Any, kind: Any) -> bool:
    """Whether a type holds words."""
    if pyarrow.types.is_dictionary(kind):
        kind = kind.value_type
    types = pyarrow.types
    tests = (types.is_string, types.is_large_string, types.is_string_view, types.is_binary, types.is_large_binary)
    return any(test(kind) for test in tests)
