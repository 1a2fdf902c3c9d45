"""Sketches: a few random sums of an array, from which its distance to another array can be estimated.

A checksum would not do, because processors, meshes and libraries round differently.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from math import dist, hypot, inf, prod, sqrt
from typing import Any

import numpy as np

_MOST_ELEMENTS = 4096  # of one sample, at random places
_MOST_ARRAYS = 16
_LARGEST = 1e30  # masks use the smallest number of their dtype, which differs between precisions
_SMALLEST_FLOAT16 = -65504.0


Sketches = dict[str, dict[str, Any]]
"""By the place of each array in its nest, such as "['logits']". Each has:

    shape   without the axis of the samples, if the array has one
    norm    of the elements that were summed. It is only a scale, and further digits would tell more about the samples.
    sums    those of the samples add up to them, so ranks may each have some of the samples
"""


def summed(pieces: Iterable[Sketches]) -> Sketches:
    """Return the sketches of all samples from those of some."""
    by_name: dict[str, list[dict[str, Any]]] = {}
    for piece in pieces:
        for name, sketch in piece.items():
            by_name.setdefault(name, []).append(sketch)
    return {
        name: {
            "shape": parts[0]["shape"],
            "norm": float(f"{hypot(*(part['norm'] for part in parts)):.0e}"),
            "sums": np.sum([part["sums"] for part in parts], 0).tolist(),
        }
        for name, parts in by_name.items()
    }


def relative_errors(before: Sketches, after: Sketches, least_norm: float = 0.0) -> dict[str, float]:
    """Estimate them; infinite for other shapes. Arrays that only one has do not count, because users add fields."""
    errors = {}
    for name in filter(after.__contains__, before):
        old, new = before[name], after[name]
        distance = dist(old["sums"], new["sums"]) / sqrt(len(old["sums"])) if old["shape"] == new["shape"] else inf
        errors[name] = distance / (max(old["norm"], new["norm"], least_norm) or 1.0)
    return errors


def sketch_arrays(nest: Any, places: list[int], num_samples: int, length: int, *, only_real: bool = False) -> Sketches:
    """Sketch the arrays of any library in a nest, each with `length` sums.

    The nest has the samples at these `places` of a batch of `num_samples`. `only_real`: leave out integers.
    """
    pieces: list[Sketches] = []
    arrays = [(name, array) for name, array in named_arrays(nest) if is_real(array) or not only_real]
    for name, array in arrays[:_MOST_ARRAYS]:
        if array.shape[:1] == (len(places),):
            pieces += [{name: _sketch(array[row], place, length)} for row, place in enumerate(places)]
        elif len(places) == num_samples:  # such as the nodes of all graphs, which cannot be told apart by sample
            pieces.append({name: _sketch(array, 0, length)})
    return summed(pieces)


def sketch_patterns(nest: Any, num_samples: int) -> tuple[Sketches, list[str]]:
    """Sketch what stays the same in a batch if its features get another scaling, or its words or classes other numbers.

    Also returns the arrays whose pattern other samples are most unlikely to have.
    """
    patterns, distinctive = {}, []
    for name, array in [*named_arrays(nest)][:_MOST_ARRAYS]:
        if array.shape[:1] != (num_samples,) or not prod(array.shape) or "complex" in str(array.dtype):
            continue
        rows = array.reshape(num_samples, -1)
        values = np.nan_to_num(np.array(rows[:, :: 1 + rows.shape[1] // _MOST_ELEMENTS].tolist(), np.float32))
        if is_real(array):
            # Features with equal values, and sorted ones such as times, look alike in many sets of samples.
            steps = np.diff(values, axis=0)
            is_irregular = (steps > 0).any(0) & (steps < 0).any(0) & np.diff(np.sort(values, 0), axis=0).all(0)
            features = values[:, is_irregular].astype(np.float64)
            pattern = (features - features.mean(0)) / features.std(0)
            is_distinctive = has_pattern = is_irregular.any()
        else:
            _, first, places, counts = np.unique(values, return_index=True, return_inverse=True, return_counts=True)
            pattern = first[places].reshape(values.shape)
            has_pattern = counts.max() > 1
            is_distinctive = (counts > num_samples).sum() > 2 and (values != values[0]).any()
        if has_pattern:
            patterns[name] = _sketch(pattern, 1, 1)
        if is_distinctive:
            distinctive.append(name)
    return summed([patterns]), distinctive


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


def _sketch(array: Any, seed: int, length: int) -> dict[str, Any]:
    random = np.random.RandomState(seed)  # unlike newer generators, it is the same in every version of NumPy
    elements = array.reshape(-1)
    if prod(array.shape) > _MOST_ELEMENTS:
        elements = elements[random.randint(prod(array.shape), size=_MOST_ELEMENTS, dtype=np.int64)]
    numbers = np.array(elements.tolist(), np.complex128)
    values = numbers.view(np.float64) if "complex" in str(array.dtype) else numbers.real
    values = np.where((np.abs(values) < _LARGEST) & (values != _SMALLEST_FLOAT16), values, 0.0)
    sums = random.standard_normal((length, len(values))) @ values
    return {"shape": [*array.shape], "norm": np.linalg.norm(values), "sums": sums}
