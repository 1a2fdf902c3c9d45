"""A table: a tuple or dict of NumPy or CuPy arrays with a row for each sample. A batch indexes each array once.

A tuple can also be a data set whose items are the samples, like a list, and so can a dict whose keys a sampler gives.
`is_table` tells the two apart.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from numbers import Integral
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.data.order import Indices
from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import SampleRequest

_MOST_ARRAYS = 8  # of a table that could also be a data set of samples
_FEWEST_SAMPLES = 3  # two arrays are inputs and targets, also in batches of one


def is_table(dataset: Any, batch_size: Any, *, has_collate: bool, has_sampler: bool, has_torch: bool) -> bool:
    """Return whether a loader with these arguments reads the arrays in `dataset` by their rows."""
    # A subclass that indexes in its own way is a data set of the user.
    if getattr(type(dataset), "__getitem__", None) not in (tuple.__getitem__, dict.__getitem__):
        return False
    arrays = dataset.values() if isinstance(dataset, dict) else dataset
    packages = {*map(package_of, arrays)}
    are_tensors = packages == {"torch"} and isinstance(dataset, tuple)
    if not arrays or not (are_tensors or packages <= {"numpy", "cupy"}) or not all(array.ndim for array in arrays):
        return False

    if isinstance(dataset, dict):
        if not all(isinstance(key, str) for key in dataset):
            return False
        return not (has_sampler and has_torch)  # only a sampler can ask for samples by their names
    if len(arrays) > _MOST_ARRAYS:
        return False
    if has_collate:  # two samples are no data set, so the loader should refuse the function
        return len(arrays) == 2 and len({*map(len, arrays)}) == 1

    # Samples have one dtype, and one shape apart from the length of a sequence.
    are_alike = len({(array.dtype, array.shape[1:]) for array in arrays}) == 1
    fills_a_batch = not isinstance(batch_size, Integral) or len(arrays) >= int(batch_size)
    return not (are_alike and fills_a_batch and len(arrays) >= _FEWEST_SAMPLES)


class ArrayTable:
    """`columns`: the user's dict, or the arrays as a plain tuple."""

    def __init__(self, arrays: Any) -> None:
        """Raises DataError if the arrays differ in length."""
        self.columns = arrays if isinstance(arrays, dict) else tuple(arrays)
        self._make_tuple = getattr(arrays, "_make", tuple)  # a named tuple keeps its class
        len(self)

    def __len__(self) -> int:
        """Raises DataError. The script may replace the arrays of a dict, so each call compares their lengths."""
        named = self.columns if isinstance(self.columns, dict) else dict(enumerate(self.columns))
        lengths = {name: len(array) for name, array in named.items()}
        if len({*lengths.values()}) > 1:
            rows = ", ".join(f"array {name!r} has {length:,}" for name, length in lengths.items())
            raise DataError(
                f"the loader's arrays differ in their numbers of rows ({rows}): give each a row for each sample. If "
                "each array is one sample, pass them in a list"
            )
        return max(lengths.values())

    def __getitem__(self, ids: Indices | int) -> Any:
        arrays = self.columns.values() if isinstance(self.columns, dict) else self.columns
        rows = [array[ids] if isinstance(array, np.ndarray) else take_rows(array, ids) for array in arrays]
        return dict(zip(self.columns, rows, strict=True)) if isinstance(self.columns, dict) else self._make_tuple(rows)


class TableReader:
    """Implements `BatchReader`. A rank without samples gets arrays without rows."""

    needs_filler = False

    def __init__(self, table: ArrayTable) -> None:
        self.dataset = table

    def read(self, requests: Iterable[SampleRequest], worker_key: Sequence[int] = ()) -> Generator[list[Any]]:
        """See `LocalReader`."""
        for request in requests:
            yield [self.dataset[ids] for ids in request.parts]


def take_rows(array: Any, ids: Indices | int) -> Any:
    """Return these rows of a NumPy or CuPy array. The host does not wait for a GPU."""
    if package_of(array) == "numpy":
        return array[ids]
    with array.device:
        return array[namespace_of(array).asarray(ids)]
