"""Brings variables in groups to the top of a dataset, and gives dimensions the names of `data.dimensions`.

Datasets are those of xarray, not decoded. Functions raise ValueError, to which the reader adds the name of the file.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any

from hpctrain.fields.dimensions import is_time_name

_UNNAMED = "phony_dim_"  # how the netCDF library calls the axes of plain HDF5


def flattened(groups: Mapping[str, Any], names: Sequence[str], dimensions: list[str] | dict[str, str]) -> Any:
    """The dataset for these variables, each of which is called by its path. `groups`: by theirs, such as "/"."""
    import xarray

    root, everything = groups["/"], variables_by_path(groups)
    present = {name: everything[name] for name in names if name in everything}
    if isinstance(dimensions, list) and any(dim.startswith(_UNNAMED) for one in present.values() for dim in one.dims):
        return xarray.Dataset(_named_by_position(present, everything, dimensions), attrs=root.attrs)
    dataset = root
    if nested := [name for name in present if "/" in name]:
        variables = {**root.variables}
        for name in nested:
            _add_with_coordinates(variables, name, everything)
        dataset = xarray.Dataset(variables, attrs=root.attrs)
    if isinstance(dimensions, list):
        dims = next((one.dims for one in present.values() if one.ndim == len(dimensions)), ())
        dimensions = {dim: name for dim, name in zip(dims, dimensions, strict=False) if dim not in dimensions}
    if renamed := {dim: name for dim, name in dimensions.items() if dim in dataset.dims and dim != name}:
        variables = {
            renamed.get(name, name): _with_dims(variable, [renamed.get(dim, dim) for dim in variable.dims])
            for name, variable in dataset.variables.items()
        }
        dataset = xarray.Dataset(variables, attrs=root.attrs)
    return dataset


def variables_by_path(groups: Mapping[str, Any]) -> dict[str, Any]:
    """Such as "surface/t2m"."""
    return {
        posixpath.join(path, name).lstrip("/"): variable
        for path, group in groups.items()
        for name, variable in group.variables.items()
    }


def _add_with_coordinates(variables: dict[str, Any], name: str, everything: Mapping[str, Any]) -> None:
    """A coordinate is that of the nearest group on the way to the top."""
    variable = variables[name] = everything[name]
    folders = name.split("/")[:-1]
    for key in [*variable.dims, *str(variable.attrs.get("coordinates", "")).split()]:
        paths = ("/".join([*folders[:depth], key]) for depth in range(len(folders), -1, -1))
        coordinate = next((everything[path] for path in paths if path in everything), None)
        if coordinate is not None and not variables.setdefault(key, coordinate).identical(coordinate):
            raise ValueError(f'"{name}" has another "{key}" than the other variables: choose some with the same')


def _named_by_position(present: Mapping[str, Any], everything: Mapping[str, Any], dims: list[str]) -> dict[str, Any]:
    """Further axes are components. A variable with fewer axes must show by its lengths which they are."""
    whole = next((variable for variable in present.values() if variable.ndim >= len(dims)), None)
    if not dims or whole is None:
        name, variable = next(iter(present.items()))
        raise ValueError(
            f'"{name}" has the shape {[*variable.shape]}, and its axes have no names: give each one in '
            'data.dimensions, such as ["member", "time", "y", "x"]'
        )
    sizes, variables = dict(zip(dims, whole.shape, strict=False)), {}
    for name, variable in present.items():
        further = [f"component{number or ''}" for number in range(variable.ndim - len(dims))]
        candidates = combinations(dims, min(variable.ndim, len(dims)))
        fitting = [some for some in candidates if (*map(sizes.get, some),) == variable.shape[: len(dims)]]
        if len(fitting) != 1:
            raise ValueError(
                f'the shape {[*variable.shape]} of "{name}" does not tell which axes of {sizes} it has: leave it out, '
                "or save the file with named dimensions"
            )
        variables[name] = _with_dims(variable, [*fitting[0], *further])
    for path, variable in everything.items():
        key = posixpath.basename(path).removesuffix("-coordinate")
        for dim, size in sizes.items():
            if (key == dim or (is_time_name(key) and is_time_name(dim))) and variable.shape == (size,):
                variables.setdefault(dim, _with_dims(variable, [dim]))
    return variables


def _with_dims(variable: Any, dims: Sequence[str]) -> Any:
    """Its values are not read."""
    variable = variable.to_base_variable().copy(deep=False)
    variable.dims = dims
    if chunks := variable.encoding.get("chunksizes") or variable.encoding.get("chunks"):
        variable.encoding["preferred_chunks"] = dict(zip(dims, chunks, strict=True))
    return variable
