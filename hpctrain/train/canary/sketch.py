"""Sketches: a few random sums of an array, from which its distance to another array can be estimated.

A checksum would not do, because processors, meshes and libraries round differently.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import dist, hypot, inf, prod, sqrt
from typing import Any

import numpy as np

_MOST_ELEMENTS = 4096  # of one sample, at random places
_MOST_ARRAYS = 16
_LARGEST = 1e30  # masks use the smallest number of their dtype, which differs between precisions
_SMALLEST_FLOAT16 = -65504.0


@dataclass(frozen=True)
class Sketch:
    """The sketch of an array. Those of its samples add up to it, so ranks may each have some of the samples.

    Attributes:
        shape: without the axis of the samples, if the array has one.
        norm: of the elements that were summed.
    """

    shape: tuple[int, ...]
    norm: float
    sums: tuple[float, ...]

    def __add__(self, other: Sketch) -> Sketch:
        sums = tuple(one + more for one, more in zip(self.sums, other.sums, strict=True))
        return Sketch(self.shape, hypot(self.norm, other.norm), sums)

    def distance(self, other: Sketch) -> float:
        """Estimate the norm of the difference between the two arrays; infinite for other shapes."""
        if self.shape != other.shape:
            return inf
        return dist(self.sums, other.sums) / sqrt(len(self.sums))

    def as_json(self) -> dict[str, Any]:
        """The norm is only a scale, and its further digits would tell more about the samples."""
        return {"shape": [*self.shape], "norm": float(f"{self.norm:.0e}"), "sums": [*self.sums]}

    @classmethod
    def from_json(cls, entry: Mapping[str, Any]) -> Sketch:
        """Undo `as_json`."""
        return cls(tuple(entry["shape"]), entry["norm"], tuple(entry["sums"]))


Sketches = dict[str, Sketch]
"""By the place of each array in its nest, such as "['logits']"."""


def sketch_arrays(nest: Any, places: list[int], num_samples: int, length: int, *, only_real: bool = False) -> Sketches:
    """Sketch the arrays of any library in a nest, each with `length` sums.

    The nest has the samples at these `places` of a batch of `num_samples`. `only_real`: leave out integers.
    """
    sketches: Sketches = {}
    for name, array in named_arrays(nest):
        if len(sketches) == _MOST_ARRAYS:
            break
        if only_real and not is_real(array):
            continue
        if array.shape[:1] == (len(places),):
            first, *others = (_sketch(array[row], place, length) for row, place in enumerate(places))
            sketches[name] = sum(others, first)
        elif len(places) == num_samples:  # such as the nodes of all graphs, which cannot be told apart by sample
            sketches[name] = _sketch(array, 0, length)
    return sketches


def named_arrays(nest: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dense arrays of numbers in a nest, with their places."""
    if hasattr(nest, "stores") and hasattr(nest, "to_dict"):  # a graph of PyTorch Geometric
        nest = nest.to_dict()
    if isinstance(nest, Mapping):
        for key, item in nest.items():
            yield from named_arrays(item, f"{name}[{key!r}]")
    elif isinstance(nest, tuple | list):
        for number, item in enumerate(nest):
            yield from named_arrays(item, f"{name}[{number}]")
    elif isinstance(nest, np.ndarray):
        if nest.dtype.kind in "biufc":
            yield name, nest
    elif str(getattr(nest, "layout", "")) == "torch.strided" and not nest.is_nested:
        yield name, nest


def is_real(array: Any) -> bool:
    """Whether it has real or complex numbers."""
    return "float" in str(array.dtype) or "complex" in str(array.dtype)


def _sketch(array: Any, seed: int, length: int) -> Sketch:
    random = np.random.RandomState(seed)  # unlike newer generators, it is the same in every version of NumPy
    elements = array.reshape(-1)
    if prod(array.shape) > _MOST_ELEMENTS:
        elements = elements[random.randint(prod(array.shape), size=_MOST_ELEMENTS, dtype=np.int64)]
    numbers = np.array(elements.tolist(), np.complex128)
    values = numbers.view(np.float64) if "complex" in str(array.dtype) else numbers.real
    values = np.where((np.abs(values) < _LARGEST) & (values != _SMALLEST_FLOAT16), values, 0.0)
    sums = random.standard_normal((length, len(values))) @ values
    return Sketch(tuple(array.shape), float(np.linalg.norm(values)), tuple(sums.tolist()))
