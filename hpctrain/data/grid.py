"""Compares the grid of a variable with that of training: how it is brought into that order, and what still differs.

Nothing here reads a file.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from hpctrain.data.transform import is_joined
from hpctrain.data.units import same_units

_SHORT_NAMES = {"latitude": "lat", "longitude": "lon", "long": "lon"}
_FLOAT32_ROUNDING = 2.0**-22
_SHOWN_VALUES = 6


@dataclass(frozen=True, eq=False)
class Axis:
    """An axis of a sample. Its name and units are empty, and its coordinates None, if the file has none."""

    length: int
    name: str = ""
    coordinates: np.ndarray | None = None
    units: str = ""


@dataclass(frozen=True)
class SampleGrid:
    """The axes of one sample of a variable, the units of its values, and the name of the axis of the samples."""

    axes: tuple[Axis, ...]
    units: str = ""
    sample_axis: str = ""

    @property
    def shape(self) -> tuple[int, ...]:
        """The lengths of the axes."""
        return tuple(axis.length for axis in self.axes)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the axes."""
        return tuple(axis.name for axis in self.axes)


@dataclass(frozen=True)
class Alignment:
    """The result of `align`.

    Attributes:
        grid: that of the aligned values.
        order: for each of its axes, the number of the stored one.
        positions: for those of its axes that are reordered, the stored position of each coordinate.
        fits: whether the aligned values have the shape of training.
        has_same_units: whether they have its units, as far as both state them.
        notes: what is aligned or assumed, in words.
        differences: what remains, in words.
    """

    grid: SampleGrid
    order: tuple[int, ...]
    positions: dict[int, np.ndarray]
    fits: bool
    has_same_units: bool
    notes: tuple[str, ...]
    differences: tuple[str, ...]

    @property
    def moves_values(self) -> bool:
        """Whether `apply` changes anything."""
        return bool(self.positions) or [*self.order] != sorted(self.order)

    def apply(self, samples: np.ndarray) -> np.ndarray:
        """Align stored values, whose first axis is that of the samples."""
        samples = samples.transpose(0, *(axis + 1 for axis in self.order))
        for axis, positions in self.positions.items():
            samples = samples.take(positions, axis + 1)
        return np.ascontiguousarray(samples)


def align(name: str, present: SampleGrid, trained: SampleGrid, reference: str = "in training") -> Alignment:
    """Compare the `present` grid of the variable `name` with the `trained` one. What only one of them states, fits.

    `reference` says in messages where the `trained` grid is found.
    """
    pairs = _pair_axes(present.axes, trained.axes)
    order = [*range(len(present.axes))]
    axes = [*present.axes]
    positions = {}
    notes, differences = [], []
    for place, trained_place in zip(sorted(pairs.values()), sorted(pairs), strict=True):
        order[place] = pairs[trained_place]
        axis, trained_axis = present.axes[order[place]], trained.axes[trained_place]
        reordering, is_same = _compare_coordinates(axis, trained_axis)
        if not is_same:
            differences.append(_axis_difference(axis, trained_axis, reference))
        if axis.coordinates is not None and (reordering != np.arange(axis.length)).any():
            how = "reversed" if (np.diff(reordering) == -1).all() else "reordered"
            notes.append(f'the axis "{axis.name}" is {how}, as {reference}')
            positions[place] = reordering
            axis = replace(axis, coordinates=axis.coordinates[reordering])
        axes[place] = axis
    grid = replace(present, axes=tuple(axes))
    if order != sorted(order):
        notes.append(f"the axes ({', '.join(present.names)}) are read as ({', '.join(grid.names)}), as {reference}")
    if present.axes and not any(present.names) and any(trained.names):
        notes.append(f"axes without names are taken for ({', '.join(trained.names)}), as {reference}")
    fits = is_joined(grid.shape, trained.shape)
    if not fits:
        differences.append(f'"{name}" has the shape {[*grid.shape]}, but {reference} {[*trained.shape]}')
    has_same_units = same_units(present.units, trained.units)
    if not has_same_units:
        differences.append(f'"{name}" is in {present.units}, but {reference} in {trained.units}')
    return Alignment(grid, tuple(order), positions, fits, has_same_units, tuple(notes), tuple(differences))


def short_name(name: str) -> str:
    """The same for the usual names of one axis, such as "lat" and "grid/Latitude"."""
    name = name.rpartition("/")[2].lower()
    return _SHORT_NAMES.get(name, name)


def _pair_axes(present: Sequence[Axis], trained: Sequence[Axis]) -> dict[int, int]:
    """The place of the present axis for that of a trained one: by names, then by coordinates, then by their order."""

    def has_same_name(axis: Axis, other: Axis) -> bool:
        return bool(axis.name) and short_name(axis.name) == short_name(other.name)

    def has_same_coordinates(axis: Axis, other: Axis) -> bool:
        return axis.coordinates is not None and other.coordinates is not None and _compare_coordinates(axis, other)[1]

    pairs: dict[int, int] = {}
    free = dict(enumerate(present))
    for is_pair in (has_same_name, has_same_coordinates):
        for trained_place, trained_axis in enumerate(trained):
            candidates = [place for place, axis in free.items() if is_pair(axis, trained_axis)]
            if trained_place not in pairs and len(candidates) == 1:
                pairs[trained_place] = candidates[0]
                del free[candidates[0]]
    unpaired = [place for place, axis in enumerate(trained) if place not in pairs and axis.length > 1]
    remaining = [place for place, axis in free.items() if axis.length > 1]
    if len(unpaired) == len(remaining):
        pairs.update(zip(unpaired, remaining, strict=True))
    return pairs


def _compare_coordinates(axis: Axis, trained: Axis) -> tuple[np.ndarray, bool]:
    """The positions that give an axis the trained order, and whether it then has the trained coordinates."""
    unchanged = np.arange(axis.length)
    values, wanted = axis.coordinates, trained.coordinates
    if values is None or wanted is None:
        return unchanged, True
    are_numbers = "U" not in (values.dtype.kind, wanted.dtype.kind)
    if len(values) == len(wanted) and same_units(axis.units, trained.units):
        if are_numbers:
            tolerance = _tolerance(values, wanted)
            positions = _permutation(values, wanted, tolerance)
            if positions is None and _is_longitude(trained):
                west = wanted.min() - 2 * tolerance
                positions = _permutation((values - west) % 360, (wanted - west) % 360, tolerance)
        else:
            _, numbers = np.unique(np.concatenate([values.astype(str), wanted.astype(str)]), return_inverse=True)
            positions = _permutation(numbers[: len(values)], numbers[len(values) :], 0)
        if positions is not None:
            return positions, True
    if are_numbers and _direction(values) * _direction(wanted) < 0:  # north stays up in another region too
        return unchanged[::-1], False
    return unchanged, False


def _permutation(values: np.ndarray, wanted: np.ndarray, tolerance: float) -> np.ndarray | None:
    """The positions for which `values[positions]` is `wanted`; None if there are none, or several."""
    if (abs(values - wanted) <= tolerance).all():
        return np.arange(len(values))
    positions = values.argsort()[wanted.argsort().argsort()]
    is_unique = len(np.unique(wanted)) == len(wanted)
    return positions if is_unique and (abs(values[positions] - wanted) <= tolerance).all() else None


def _tolerance(values: np.ndarray, wanted: np.ndarray) -> float:
    """It allows for float32 and for a few printed digits, but not for a shift by a part of a cell."""
    if "f" not in (values.dtype.kind, wanted.dtype.kind):
        return 0
    rounding = _FLOAT32_ROUNDING * float(max(abs(values).max(), abs(wanted).max()))
    steps = np.diff(np.unique(wanted))
    return float(np.clip(rounding, steps.min() / 1000, np.median(steps) / 4)) if len(steps) else rounding


def _is_longitude(axis: Axis) -> bool:
    return short_name(axis.name) == "lon" or bool(re.fullmatch(r"degrees?_?e(ast)?", axis.units.lower()))


def _direction(values: np.ndarray) -> int:
    """1 for rising values, -1 for falling ones, and otherwise 0."""
    steps = np.diff(values)
    return int((steps > 0).all()) - int((steps < 0).all())


def _axis_difference(axis: Axis, trained: Axis, reference: str) -> str:
    present_values, trained_values = _coordinates_in_words(axis), _coordinates_in_words(trained)
    if present_values == trained_values:
        trained_values = "other values between these"
    return f'the axis "{axis.name}" has {present_values}, but {reference} {trained_values}'


def _coordinates_in_words(axis: Axis) -> str:
    assert axis.coordinates is not None
    is_cut = axis.length > _SHOWN_VALUES
    values = (axis.coordinates[[0, 1, -1]] if is_cut else axis.coordinates).tolist()
    words = [f"{value:.7g}" if isinstance(value, float) else f"{value!s:.40}" for value in values]
    if is_cut:
        words.insert(2, f"... ({axis.length:,} values)")
    return f"[{', '.join(words)}] {axis.units}".strip()
