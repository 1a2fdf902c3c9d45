"""The conventions by which netCDF-4 and CF give meaning to the datasets of an HDF5 file.

See the NetCDF User's Guide, "Attribute Conventions", and the CF conventions, sections 2.5.1, 5, 7.1 and 8.1. Datasets
are those of h5py.

Samples lie along the first dimension of the target. Coordinates, and variables without that dimension, are left out.
Fill values, and values outside the valid range, count as missing. `Coding` is that rule, for fields too.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from hpctrain.data.grid import Axis, SampleGrid, short_name
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.sources.names import shown
from hpctrain.data.targets import is_number
from hpctrain.errors import DataError

_ONLY_A_DIMENSION = "This is a netCDF dimension but not a netCDF variable"
RENAMED = "_nc4_non_coord_"  # the prefix of a variable that is called like a dimension, but is not its coordinate
_PACKING = (("scale_factor", 1), ("add_offset", 0))
_LIMITS = ("valid_min", "valid_max")
_NAMING_COORDINATES = ("coordinates", "bounds", "climatology", "grid_mapping")
# What the library stores where nothing was written. Bytes have such a value too, but it is a valid one.
_DEFAULT_FILLS = {
    "i2": -32767, "u2": 65535, "i4": -2147483647, "u4": 4294967295, "i8": -9223372036854775806,
    "u8": 18446744073709551614, "f4": 9.969209968386869e36, "f8": 9.969209968386869e36,
}  # fmt: skip
_Read = Callable[[Any], np.ndarray]  # returns all values of a dataset


@dataclass(frozen=True)
class Coding:
    """How the numbers of a variable are stored.

    Attributes:
        dtype: of the stored numbers; `_Unsigned` may overrule that of the file.
        marks: stored numbers that stand for missing values.
        least, most: stored numbers beyond these are missing values; None: no limit.
        scale, offset: a value is `stored * scale + offset`.
        ignores_range: the variable has limits that are not applied.
    """

    dtype: np.dtype
    marks: tuple[np.generic, ...] = ()
    least: np.generic | None = None
    most: np.generic | None = None
    scale: float = 1.0
    offset: float = 0.0
    ignores_range: bool = False

    @classmethod
    def of(cls, attributes: Mapping[str, Any], in_file: np.dtype, conventions: str, fill: float | None) -> Coding:
        """The coding of a variable by `data.netcdf`. Raises ValueError for a scale or offset that is not a number.

        `fill`: a further mark of missing values: see `default_fill`.
        """
        dtype = in_file
        if conventions == "none" or dtype.kind == "b":
            return cls(dtype)
        if conventions == "all":
            dtype = _with_sign(attributes, in_file)
        scale, offset = packing_of(attributes)

        def stored(name: str) -> list[np.generic]:
            return _as_stored(attributes[name], in_file, dtype) if name in attributes else []

        def is_ignored(name: str) -> bool:
            """Some files give the limits of packed integers as real values, which are rounded: they are ignored."""
            is_real = np.asarray(attributes.get(name, 0)).dtype.kind == "f"
            return is_real and dtype.kind != "f" and (scale, offset) != (1, 0)

        def limits(name: str) -> list[np.generic]:
            return [] if is_ignored(name) else stored(name)

        marks = [*stored("_FillValue"), *stored("missing_value")]
        if conventions != "all":
            return cls(dtype, (*marks,), scale=scale, offset=offset)
        if fill is not None:
            marks += _as_stored(fill, in_file, dtype)
        both = limits("valid_range")
        least, most = both if len(both) == 2 else (next(iter(limits(name)), None) for name in _LIMITS)
        ignores_range = len(both) != 2 and any(map(is_ignored, ("valid_range", *_LIMITS)))
        return cls(dtype, (*marks,), least, most, scale, offset, ignores_range)

    @property
    def is_packed(self) -> bool:
        """Whether a value differs from the stored number."""
        return (self.scale, self.offset) != (1, 0)

    @property
    def has_range(self) -> bool:
        """Whether numbers can be missing because they are too small or too large."""
        return self.least is not None or self.most is not None

    @property
    def has_gaps(self) -> bool:
        """Whether some stored numbers mean that a value is missing."""
        return bool(self.marks) or self.has_range

    def decoded(self, stored: np.ndarray, unpacked: DTypeLike = np.float64) -> tuple[np.ndarray, np.ndarray]:
        """The values, and which of them are missing. `unpacked`: the type in which packed ones are computed."""
        stored = stored.astype(self.dtype, copy=False)
        is_missing = np.zeros(stored.shape, bool)
        for mark in self.marks:
            is_missing |= stored == mark
        if self.least is not None:
            is_missing |= stored < self.least
        if self.most is not None:
            is_missing |= stored > self.most
        return stored.astype(unpacked) * self.scale + self.offset if self.is_packed else stored, is_missing


def notes_on_ignored_ranges(names: Iterable[str]) -> list[str]:
    """A note on these variables, whose coding `ignores_range`, if there are any."""
    quoted = [f'"{name}"' for name in sorted({*names})]
    if not quoted:
        return []
    return [f"the valid range of {shown(quoted)} is ignored, because it is in real numbers and the values are packed"]


def packing_of(attributes: Mapping[str, Any]) -> tuple[float, float]:
    """The scale and the offset of a variable. Raises ValueError if one is not a number."""
    scale, offset = (float(np.ravel(attributes.get(name, usual))[0]) for name, usual in _PACKING)
    return scale, offset


def default_fill(attributes: Mapping[str, Any], dtype: np.dtype) -> float | None:
    """What the netCDF library has stored for missing values of a variable that names no mark; None if nothing is.

    That of real numbers is never a value, and xarray keeps it when it copies a variable and adds a `_FillValue`.
    """
    if dtype.kind != "f" and "_FillValue" in attributes:
        return None
    return _DEFAULT_FILLS.get(dtype.str[1:])


def has_default_fill(dataset: Any) -> bool:
    """For a dataset of h5py. In HDF5 files that are not netCDF, a number such as 65535 is a value."""
    return "_NCProperties" in dataset.file.attrs or bool(dataset.fillvalue == _DEFAULT_FILLS.get(dataset.dtype.str[1:]))


def coding_of(dataset: Any, conventions: str, *, is_legacy: bool) -> Coding:
    """That of a dataset of h5py. `is_legacy`: `Data.legacy_netcdf`."""
    attributes, dtype = dataset.attrs, dataset.dtype
    is_filled = dataset.fillvalue == _DEFAULT_FILLS.get(dtype.str[1:])
    if is_legacy:
        fill = dataset.fillvalue if is_filled and "_FillValue" not in attributes else None
    else:
        fill = default_fill(attributes, dtype) if has_default_fill(dataset) else None
    return Coding.of(attributes, dtype, conventions, fill)


def _with_sign(attributes: Mapping[str, Any], dtype: np.dtype) -> np.dtype:
    sign = {"true": "u", "false": "i"}.get(_text(attributes.get("_Unsigned", "")).lower())
    return np.dtype(f"{dtype.byteorder}{sign}{dtype.itemsize}") if sign and dtype.kind in "iu" else dtype


class Variables:
    """The roles of the datasets of a file: dimensions, coordinates and data.

    Attributes:
        datasets: by the names of their variables, without dimensions that have no values; None for a broken link.
        coordinates: variables that say where and when a value was taken.
    """

    def __init__(self, datasets: Mapping[str, Any], where: str, trained: GridRecord | None = None) -> None:
        self._where = where
        self._trained = [*trained.features.values(), *filter(None, [trained.target])] if trained else []
        self._dimensions = {
            dataset: name for name, dataset in datasets.items() if dataset is not None and dataset.is_scale
        }
        self.datasets = {
            name.replace(RENAMED, ""): dataset
            for name, dataset in datasets.items()
            if dataset is None or not _text(dataset.attrs.get("NAME", "")).startswith(_ONLY_A_DIMENSION)
        }
        named = {*self._dimensions.values(), *(name.replace(RENAMED, "") for name in datasets if RENAMED in name)}
        for name, dataset in self.datasets.items():
            if dataset is not None:
                words = [word for key in _NAMING_COORDINATES for word in _text(dataset.attrs.get(key, "")).split()]
                folder = posixpath.dirname(name)
                named.update(words, (posixpath.normpath(posixpath.join(folder, word)).lstrip("/") for word in words))
        if first := next((dataset for dataset in datasets.values() if dataset is not None), None):
            named.update(_text(first.file.attrs.get("coordinates", "")).split())  # xarray's, for those without data
        self.coordinates = named & {*self.datasets}

    def no_features(self, target: str, names: Sequence[str]) -> dict[str, str]:
        """Those of these variables that do not describe samples, each with the reason."""
        samples = self.sample_dimension(target, names)
        found = {}
        for name in names:
            dimensions = self._dimensions_of(name)
            if name in self.coordinates:
                found[name] = "coordinates"
            elif samples and self.datasets[name] is not None and not self.datasets[name].shape:
                found[name] = "single values"
            elif samples and dimensions and all(dimensions) and samples not in dimensions:
                found[name] = f'without the dimension "{samples}"'
        found.pop(target, None)
        return found

    def check_order(self, samples: str, features: Sequence[str]) -> None:
        """Raise DataError if the samples of a variable are not along its first axis: lengths may agree by chance."""
        for name in features:
            dimensions = self._dimensions_of(name)
            if samples and samples in dimensions and dimensions[0] != samples:
                raise DataError(
                    f'{self._where}: "{name}" has the dimensions ({", ".join(dimensions)}), but that of the samples, '
                    f'"{samples}", must be the first: transpose it, or select others with data.features'
                )

    def sample_dimension(self, target: str, names: Sequence[str]) -> str:
        """The first dimension of the target, or of the largest variable; empty if it has no name.

        For a trained model it is the dimension of its samples, or else the first that a sample did not have.
        """
        data = [name for name in names if name not in self.coordinates and self.datasets[name] is not None]
        name = target or max(data, key=lambda name: math.prod(self.datasets[name].shape or ()), default="")
        dimensions = self._dimensions_of(name)
        of_samples = {short_name(grid.sample_axis) for grid in self._trained} - {""}
        of_grids = {short_name(axis) for grid in self._trained for axis in grid.names} - {""}
        same = [dimension for dimension in dimensions if short_name(dimension) in of_samples - of_grids]
        new = [dimension for dimension in dimensions if short_name(dimension) not in of_grids]
        return [*same, *new, *dimensions, ""][0]

    def axis_of(self, name: str, dimension: str) -> int:
        """The axis of a variable that has this dimension; 0 if there is none."""
        dimensions = self._dimensions_of(name)
        return dimensions.index(dimension) if dimension and dimension in dimensions else 0

    def grid(self, name: str, sample_axis: int | None, shape: Sequence[int], read: _Read) -> SampleGrid:
        """The grid of a variable whose samples have this shape. `sample_axis` is None if it is one sample."""
        dataset = self.datasets[name]
        dimensions = self._dimensions_of(name)
        if len(dimensions) != dataset.ndim:
            dimensions = [""] * dataset.ndim
        labels = [*map(_text, dataset.attrs.get("DIMENSION_LABELS", dimensions))]  # HDF5's own names of axes
        names = [dimension or label for dimension, label in zip(dimensions, labels, strict=False)]
        samples = "" if sample_axis is None else names.pop(sample_axis)
        axes = []
        for dimension, length in zip(names, shape, strict=False):  # letters of words are no axis
            axis = Axis(length, dimension)
            with suppress(DataError, ValueError):  # a model does not need the coordinates that cannot be read
                axis = self._with_coordinates(axis, name, samples, read)
            axes.append(axis)
        return SampleGrid(tuple(axes), units_and_calendar(dataset).get("units", ""), samples)

    def _with_coordinates(self, axis: Axis, name: str, samples: str, read: _Read) -> Axis:
        """The coordinates are those of the dimension, or else auxiliary ones, such as the names of stations.

        Of a curvilinear grid, they are the means of the auxiliary coordinate that varies most along the axis.
        """
        candidates = [axis.name]
        if self.datasets.get(axis.name) not in self._dimensions:
            words = _text(self.datasets[name].attrs.get("coordinates", "")).split()
            candidates = sorted(posixpath.join(posixpath.dirname(name), word) for word in words)
        spreads = {}
        for candidate in candidates:
            dimensions = self._dimensions_of(candidate)
            if not axis.name or axis.name not in dimensions or (samples and samples in dimensions):
                continue
            values = read(self.datasets[candidate])
            units = units_and_calendar(self.datasets[candidate]).get("units", "")
            if values.dtype.kind in "US" and values.shape == (axis.length,):
                words = [*map(_text, values.tolist())]
                return Axis(axis.length, axis.name, np.array(words))
            if values.dtype.kind not in "iuf" or not values.size or not np.isfinite(values).all():
                continue
            values = values.astype(np.float64 if values.dtype.kind == "f" else np.int64)
            if values.ndim > 1:
                values = np.moveaxis(values, dimensions.index(axis.name), 0).reshape(axis.length, -1).mean(axis=1)
            if " since " in units:  # a window of other days is the same grid
                values, units = values - values.min(), units.partition(" since ")[0]
            if len(values) == axis.length:
                spreads[Axis(axis.length, axis.name, values, units)] = np.ptp(values)
        return max(spreads, key=spreads.__getitem__, default=axis)

    def _dimensions_of(self, name: str) -> list[str]:
        """The name of the dimension of each axis, or an empty one; no names if the dataset has no dimensions."""
        dataset = self.datasets.get(name)
        if dataset in self._dimensions:
            return [self._dimensions[dataset]]
        if dataset is None or "DIMENSION_LIST" not in dataset.attrs:
            return []
        file, scales = dataset.file, dataset.attrs["DIMENSION_LIST"]
        return [self._dimensions.get(file[axis[0]], "") if len(axis) else "" for axis in scales]


def units_and_calendar(dataset: Any) -> dict[str, str]:
    """Those of these two attributes that a dataset has."""
    return {key: text for key in ("units", "calendar") if (text := _text(dataset.attrs.get(key, "")).strip())}


def _as_stored(attribute: Any, in_file: np.dtype, dtype: np.dtype) -> list[np.generic]:
    """The numbers of an attribute in `dtype`, without those that an integer cannot equal, such as NaN or 1e20."""
    numbers = np.ravel(attribute)
    if numbers.dtype.kind not in "iuf":  # some programs write "-999" as text
        words = " ".join(map(_text, numbers)).replace(",", " ").split()
        numbers = np.array([float(word) for word in words if is_number(word)])
    if dtype.kind == "f":
        with np.errstate(over="ignore"):
            return [*numbers.astype(dtype)]
    least, most = min(np.iinfo(in_file).min, np.iinfo(dtype).min), max(np.iinfo(in_file).max, np.iinfo(dtype).max)
    whole = [int(number) for number in numbers.tolist() if least <= number <= most and number == int(number)]
    return [*np.array([number % 2**64 for number in whole], np.uint64).astype(dtype)]  # -1 of unsigned bytes is 255


def _text(attribute: Any) -> str:
    """An attribute as text: HDF5 has several kinds of strings."""
    value = attribute[0] if isinstance(attribute, np.ndarray) and attribute.shape == (1,) else attribute
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value if isinstance(value, str) else ""
