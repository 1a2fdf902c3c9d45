"""`WideGradients`: the float32 gradients of master weights, which take no memory until they are used."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


class WideGradients(Sequence[Any]):
    """For each bucket a 1-D array. A 16-bit one is copied when it is first indexed, and changes go to that copy."""

    def __init__(self, buffers: Sequence[Any], dtypes: Sequence[Any], convert: Callable[[Any, Any], Any]) -> None:
        """`dtypes`: of the weights that are updated. `convert` returns a copy of an array with such a dtype."""
        self._arrays = [*buffers]
        self._dtypes = dtypes
        self._convert = convert
        self._factors: list[Any] = []  # those that the 16-bit arrays lack, because a product would be rounded

    def __len__(self) -> int:
        return len(self._arrays)

    def __getitem__(self, bucket: Any) -> Any:
        self._arrays[bucket] = self.temporary(bucket)
        return self._arrays[bucket]

    def temporary(self, bucket: int) -> Any:
        """Return the same values as indexing does, but keep no copy."""
        array = self._arrays[bucket]
        if array.dtype != self._dtypes[bucket]:
            array = self._convert(array, self._dtypes[bucket])
            for factor in self._factors:
                array *= factor
        return array

    def multiply(self, factor: Any) -> None:
        """Multiply all gradients by a number, which may be on their device."""
        self._factors.append(factor)
        for array, dtype in zip(self._arrays, self._dtypes, strict=True):
            if array.dtype == dtype:
                array *= factor

    def for_reading(self) -> Sequence[Any]:
        """Return arrays with the same values, in 16 bits where that is exact."""
        return self if self._factors else self._arrays
