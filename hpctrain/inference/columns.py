"""Converts predictions to arrays of Arrow."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.errors import ModelError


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
    try:
        return pa.array(column)
    except (pa.ArrowException, OverflowError, UnicodeError) as error:
        raise ModelError(
            f'Parquet cannot hold the column "{name}": {error}; use real numbers, texts or lists'
        ) from None
