"""Converts predictions to arrays of Arrow."""

from __future__ import annotations

from datetime import date, datetime
from typing import Any

import numpy as np

from hpctrain.errors import ModelError

_MIXTURES = ({str, bytes}, {date, datetime})  # Arrow would convert one to the other


def as_arrow(name: str, column: Any) -> Any:
    """Further axes become nested lists, whose lengths may differ between batches. Raises ModelError."""
    import pyarrow as pa

    if isinstance(column, pa.Array):
        return column
    if isinstance(column, np.ndarray) and column.ndim > 1:
        length, width, *inner = column.shape
        values = as_arrow(name, np.ma.getdata(column).reshape(length * width, *inner))
        mask = None
        if np.ma.is_masked(column):
            mask = pa.array(np.ma.getmaskarray(column).reshape(length, -1).all(axis=1))
        return pa.LargeListArray.from_arrays(np.arange(length + 1) * width, values, mask=mask)
    types = {type(value) for value in column if value is not None} if isinstance(column, list) else set()
    for mixture in _MIXTURES:
        if mixture <= types:
            raise column_error(name, f"it mixes {' and '.join(sorted(kind.__name__ for kind in mixture))}")
    if isinstance(column, np.ndarray) and column.dtype.kind == "c":
        raise column_error(name, "it has complex numbers")
    is_unsigned = types == {int} and any(value and value >= 2**63 for value in column)
    try:
        return pa.array(column, pa.uint64() if is_unsigned else None)
    except (pa.ArrowException, OverflowError, UnicodeError, TypeError) as error:
        raise column_error(name, error) from None


def column_error(name: str, reason: object) -> ModelError:
    """The error for values that cannot be written as they are."""
    return ModelError(
        f'Parquet cannot hold the column "{name}": {reason}; use real numbers, texts or lists, of one kind for all '
        "samples"
    )
