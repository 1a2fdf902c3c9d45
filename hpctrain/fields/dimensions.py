"""Which dimension of a variable is its time, its member of an ensemble, its grid and its levels.

The attributes of the CF conventions decide, and otherwise the usual names. `dataset` is always an `xarray.Dataset`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

_TIME = re.compile(r"t|times?|date|valid_time|\w+_time|time_\w+|time\d", re.IGNORECASE)
_MEMBER = re.compile(
    r"(ens|ensemble|member|ensemble_member|reali[sz]ation|sim|simulation|run|trajectory|sample|case|experiment"
    r"|scenario)s?(_id|_index)?|number|variant_label|source_id",
    re.IGNORECASE,
)
_LEVEL = re.compile(r".*(lev|depth|height|alt|pres|isobaric|sigma|layer|hybrid).*|z|s_rho", re.IGNORECASE)
_LATITUDE = re.compile(r"(nav_|x)?lat(itude)?(_rho|_m)?", re.IGNORECASE)
_NORTH = re.compile(r"degrees?[_ ]?n(orth)?", re.IGNORECASE)
_LONGITUDE = re.compile(r"(nav_|x)?lon(g|gitude)?(_rho|_m)?", re.IGNORECASE)
_EAST = re.compile(r"degrees?[_ ]?e(ast)?", re.IGNORECASE)
_OF_MESH = re.compile(r"n?(cell|col|node|vertice|element)s?(_\d)?|nod2|values", re.IGNORECASE)
_HORIZONTAL = re.compile(r"n?[xyij]|r?lat(itude)?|r?lon(g|gitude)?|south_north|west_east", re.IGNORECASE)


def _attribute(dataset: Any, name: str, key: str) -> str:
    return str(dataset.variables[name].attrs.get(key, "")) if name in dataset.variables else ""


def _has_dates(dataset: Any, name: str) -> bool:
    return " since " in _attribute(dataset, name, "units")


def is_time_name(name: str) -> bool:
    """Whether it is a usual name of the time."""
    return bool(_TIME.fullmatch(name))


def _is_time(dataset: Any, name: str) -> bool:
    return _has_dates(dataset, name) or _attribute(dataset, name, "axis") == "T" or is_time_name(name)


def _times_along(dataset: Any, dims: tuple[str, ...]) -> list[str]:
    names = (name for name, other in dataset.variables.items() if other.dims == dims and other.dtype.kind in "iufM")
    return [name for name in names if _is_time(dataset, name)]


def time_dimension(dataset: Any, variable: str) -> str:
    """Empty if the variable has none. The "step" of a forecast is one, if "valid_time" lies along it."""
    dims = dataset.variables[variable].dims
    named = [dim for dim in dims if _is_time(dataset, dim)]
    return next(iter(named or [dim for dim in dims if "valid_time" in _times_along(dataset, (dim,))]), "")


def time_coordinate(dataset: Any, variable: str) -> str:
    """The name of the times of a variable; empty if it has none. In a file with a single time, they are one number."""
    dim = time_dimension(dataset, variable)
    if not dim and any(time_dimension(dataset, other) for other in dataset.data_vars):
        return ""  # a constant beside other variables

    def preference(name: str) -> tuple[bool, ...]:
        # Some models only count along the dimension. A reference time is the same in all files of a forecast.
        return not _has_dates(dataset, name), name != dim, name != "valid_time", "ref" in name, name != "time"

    return min(_times_along(dataset, (dim,) if dim else ()), key=preference, default="")


def is_member(dataset: Any, name: str, series: str) -> bool:
    """Whether a dimension, a single value or an attribute tells series apart. `series`: the setting data.series."""
    is_declared = _attribute(dataset, name, "standard_name") == "realization"
    return name == series or is_declared or bool(_MEMBER.fullmatch(name))


def is_level(dataset: Any, dim: str) -> bool:
    """Whether a dimension is known to be vertical."""
    is_declared = _attribute(dataset, dim, "axis") == "Z" or _attribute(dataset, dim, "positive")
    return bool(is_declared or _LEVEL.fullmatch(dim))


def space_dimensions(dataset: Any, variable: str, series: str) -> list[str]:
    """The levels and the grid of a variable, as they are stored. Those of length 1 are left out."""
    time = time_dimension(dataset, variable)
    dims = dataset.variables[variable].dims
    return [dim for dim in dims if dim != time and dataset.sizes[dim] > 1 and not is_member(dataset, dim, series)]


def single_levels(dataset: Any, variable: str) -> dict[str, float]:
    """The vertical coordinates of a variable that have only one value, such as in a file for each level."""
    singles = {name: other for name, other in dataset[variable].coords.items() if other.size == 1}
    return {
        str(name): float(single.values.item())
        for name, single in singles.items()
        if single.dtype.kind in "iuf" and is_level(dataset, name)
    }


def latitude_of(dataset: Any, dims: Sequence[str]) -> str:
    """The name of the latitudes along some of these dimensions; empty if there are none."""
    return _degrees_along(dataset, dims, "latitude", _NORTH, _LATITUDE)


def longitude_of(dataset: Any, dims: Sequence[str]) -> str:
    """The same for the longitudes."""
    return _degrees_along(dataset, dims, "longitude", _EAST, _LONGITUDE)


def _degrees_along(
    dataset: Any, dims: Sequence[str], standard_name: str, units: re.Pattern[str], names: re.Pattern[str]
) -> str:
    for name, variable in dataset.variables.items():
        is_declared = _attribute(dataset, name, "standard_name") == standard_name
        is_found = is_declared or units.fullmatch(_attribute(dataset, name, "units")) or names.fullmatch(name)
        if is_found and variable.dims and {*variable.dims} <= {*dims}:
            return str(name)
    return ""


def mesh_dimension(dataset: Any, dims: Sequence[str]) -> str:
    """The dimension that only numbers the cells of a mesh; empty if there is none. A straight section is no mesh."""
    for dim in dims:
        degrees = latitude_of(dataset, [dim]), longitude_of(dataset, [dim])
        if all(degrees) and not _HORIZONTAL.fullmatch(dim):
            steps = (np.diff(dataset.variables[name].values) for name in degrees)
            if any(some.min() < 0 < some.max() for some in steps):
                return dim
        elif _OF_MESH.fullmatch(dim) and all(other == dim or is_level(dataset, other) for other in dims):
            return dim
    return ""


def grid_dimensions(dataset: Any, dims: Sequence[str]) -> list[str]:
    """The rows and the columns among two or more dimensions of space."""
    latitude = latitude_of(dataset, dims)
    of_latitude = dataset.variables[latitude].dims if latitude else ()

    def likelihood(dim: str) -> tuple[bool, bool, bool, int]:
        is_horizontal = _attribute(dataset, dim, "axis") in ("X", "Y") or bool(_HORIZONTAL.fullmatch(dim))
        return dim in of_latitude, is_horizontal, not is_level(dataset, dim), dims.index(dim)

    grid = sorted(dims, key=likelihood)[-2:]
    return sorted(grid, key=lambda dim: (dim not in of_latitude, dims.index(dim)))
