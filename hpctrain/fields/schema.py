"""`FieldSchema`: the variables, the grid and the time step that a model was trained for."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.grid import Axis, SampleGrid, short_name
from hpctrain.data.sources.files import reading
from hpctrain.errors import DataError
from hpctrain.fields.dimensions import (
    grid_dimensions,
    is_level,
    is_member,
    latitude_of,
    longitude_of,
    mesh_dimension,
    single_levels,
    space_dimensions,
    time_coordinate,
)
from hpctrain.fields.files import OpenFiles
from hpctrain.fields.times import TimeStep

TARGET, FORCING, CONSTANT = ROLES = "target", "forcing", "constant"

# These attributes describe the stored numbers, or name variables that a forecast does not have.
_LEFT_OUT = ("_", "valid_", "actual_range", "missing_value", "coordinates", "bounds", "cell_measures", "ancillary_")


@dataclass(frozen=True)
class FieldVariable:
    """A variable, without its time and its members.

    Attributes:
        role: one of `ROLES`.
        sizes: of its levels, and then of the rows and the columns. It is constant along those that it lacks.
        single_levels: see the function.
    """

    name: str
    role: str
    sizes: dict[str, int]
    attributes: dict[str, Any]
    single_levels: dict[str, float] = field(default_factory=dict)

    @property
    def plain_name(self) -> str:
        """In a file of forecasts, which has no groups."""
        return self.name.replace("/", "_")

    @property
    def units(self) -> str:
        """Empty if the file names none."""
        return str(self.attributes.get("units", ""))


@dataclass(frozen=True)
class FieldSchema:
    """What gives the channels of a model their meaning. Each level of a variable is a channel.

    Attributes:
        variables: in the order of `ROLES`.
        grid: the sizes of its two dimensions.
        coordinates: the dimensions, values and attributes of each, as `xarray.Dataset` takes them.
        latitude, longitude: the name of one of them; empty if there is none.
        cell_areas, weighting: in any unit, and where they are from; None if `areas` needs none.
    """

    variables: tuple[FieldVariable, ...]
    grid: dict[str, int]
    coordinates: dict[str, tuple[tuple[str, ...], Any, dict[str, Any]]]
    latitude: str
    step: TimeStep
    longitude: str = ""
    cell_areas: np.ndarray | None = None
    weighting: str = ""

    def to_state(self) -> dict[str, Any]:
        """For a checkpoint."""
        return asdict(self)

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> FieldSchema:
        """The reverse of `to_state`."""
        variables = tuple(FieldVariable(**variable) for variable in state["variables"])
        entries = {**state, "variables": variables, "step": TimeStep(**state["step"])}
        return cls(**entries)

    @property
    def shape(self) -> tuple[int, ...]:
        """The rows and columns of the grid."""
        return (*self.grid.values(),)

    def grid_in_words(self) -> str:
        """Its size, and how `areas` weights it."""
        weighting = self.weighting or (self.latitude and f"the cosine of {self.latitude}")
        weights = f"weighted by {weighting}" if weighting else "of equal weight"
        return f"{' x '.join(map(str, self.shape))} points ({', '.join(self.grid)}) {weights}"

    def levels(self, variable: FieldVariable) -> dict[str, int]:
        """The sizes of its dimensions besides the grid."""
        return {dim: size for dim, size in variable.sizes.items() if dim not in self.grid}

    def channels(self, role: str) -> Iterator[tuple[FieldVariable, slice]]:
        """The variables of a role, each with its place among the channels of that role."""
        start = 0
        for variable in self.variables:
            if variable.role == role:
                stop = start + math.prod(self.levels(variable).values())
                yield variable, slice(start, stop)
                start = stop

    def channel_names(self, role: str) -> list[str]:
        """Such as "t2m" and "z level=500"."""
        names = []
        for variable, _ in self.channels(role):
            levels = self.levels(variable)
            for positions in np.ndindex(*levels.values()):
                words = [f"{dim}={self._value_at(dim, at)}" for dim, at in zip(levels, positions, strict=True)]
                names.append(" ".join([variable.name, *words]))
        return names

    def _value_at(self, dim: str, position: int) -> str:
        value = self.coordinates[dim][1][position] if dim in self.coordinates else position
        return value if isinstance(value, str) else f"{value:g}"

    def sample_grid(self, variable: FieldVariable) -> SampleGrid:
        """For `align`."""
        return SampleGrid(tuple(axis_of(self.coordinates, *pair) for pair in variable.sizes.items()), variable.units)

    def on_grid(self, name: str) -> np.ndarray:
        """A coordinate for each point of the grid."""
        dims, values, _ = self.coordinates[name]
        shape = [size if dim in dims else 1 for dim, size in self.grid.items()]
        return np.broadcast_to(np.reshape(values, shape), self.shape)

    def radians_per_unit(self, name: str) -> float:
        """Of the latitude or the longitude."""
        return 1.0 if str(self.coordinates[name][2].get("units")).startswith("rad") else math.pi / 180

    def areas(self) -> np.ndarray:
        """The weight of each point, with a sum of 1: its `cell_areas`, or else the cosine of its latitude, if any."""
        areas = np.ones(self.shape) if self.cell_areas is None else self.cell_areas
        if self.latitude and self.cell_areas is None:
            latitudes = self.on_grid(self.latitude).astype(np.float64) * self.radians_per_unit(self.latitude)
            areas = np.nan_to_num(np.cos(latitudes)).clip(min=0)
        return np.asarray(areas / areas.sum())

    @property
    def is_global(self) -> bool:
        """Whether the columns go once round the earth, so that the first is the neighbour of the last."""
        if not self.longitude:
            return False
        row = self.on_grid(self.longitude)[self.shape[0] // 2] * self.radians_per_unit(self.longitude)
        steps = np.diff(np.unwrap([*row, row[0]]))
        is_round = (steps > 0).all() or (steps < 0).all()
        return bool(is_round and abs(steps[-1]) < 1.5 * abs(steps[:-1]).max())


def axis_of(coordinates: Mapping[str, Any], dim: str, size: int) -> Axis:
    """`coordinates`: see `FieldSchema`."""
    if dim not in coordinates:
        return Axis(size, dim)
    _, values, attributes = coordinates[dim]
    values = np.asarray(values)
    values = values if values.dtype.kind in "fU" else values.astype(np.int64)  # differences of unsigned ones overflow
    return Axis(size, dim, values, str(attributes.get("units", "")))


def coordinate_of(variable: Any, dims: Sequence[str]) -> tuple[tuple[str, ...], Any, dict[str, Any]]:
    """An `xarray.Variable` with those of `dims` that it has, as a checkpoint can hold it."""
    variable = variable.squeeze([dim for dim in variable.dims if dim not in dims])
    variable = variable.transpose(*(dim for dim in dims if dim in variable.dims))
    values = np.asarray(variable.values)
    return variable.dims, values if values.dtype.kind in "biuf" else values.astype(str).tolist(), _attributes(variable)


def _attributes(variable: Any) -> dict[str, Any]:
    kept = {str(key): value for key, value in variable.attrs.items() if not str(key).startswith(_LEFT_OUT)}
    return {key: np.asarray(value).tolist() for key, value in kept.items()}


def read_schema(
    roles: Mapping[str, str], files: Mapping[str, Path], series: str, step: TimeStep, opened: OpenFiles
) -> tuple[FieldSchema, list[str]]:
    """The schema of new data, and notes. The first target gives the grid. Raises DataError.

    `roles`, `files`: by the names of the variables, with one file of each. `series`: the setting data.series.
    """
    first = next(iter(roles))
    dataset = opened[files[first]]
    dims = space_dimensions(dataset, first, series)
    if len(dims) < 2:
        raise DataError(
            f'{files[first]}: "{first}" has the dimensions ({", ".join(dataset.variables[first].dims)}), but a field '
            "needs a time, and a grid with two dimensions"
            + "".join(
                f". Only one {dim} is stored or selected"
                for dim in dataset.variables[first].dims
                if dataset.sizes[dim] == 1
            )
        )
    if mesh := mesh_dimension(dataset, dims):
        raise DataError(
            f'{files[first]}: "{first}" is on a mesh, whose {dataset.sizes[mesh]:,} cells "{mesh}" only numbers, but a '
            "field needs a grid with two dimensions: regrid it. If its entries are neighbours, as along a section, set "
            f'data.dimensions={{{mesh}="x"}}'
        )
    grid = {dim: int(dataset.sizes[dim]) for dim in grid_dimensions(dataset, dims)}
    latitude, longitude = latitude_of(dataset, [*grid]), longitude_of(dataset, [*grid])
    with reading(str(files[first])):
        coordinates = _coordinates(dataset, first, [*grid], series)
        for name in filter(None, [latitude, longitude]):  # they may be plain variables
            coordinates[name] = coordinate_of(dataset.variables[name], [*grid])
    variables, notes = [], []
    for name, role in roles.items():
        dataset = opened[files[name]]
        sizes = _sizes(dataset, name, role, grid, series)
        if sizes is None:
            raise DataError(
                f'{files[name]}: "{name}" has the dimensions ({", ".join(dataset.variables[name].dims)}), but '
                f'"{first}" is on the grid ({", ".join(grid)}): bring both onto one grid'
            )
        levels = [dim for dim in sizes if dim not in grid]
        with reading(str(files[name])):
            coordinates = _coordinates(dataset, name, levels, series, with_singles=False) | coordinates
            attributes = _attributes(dataset.variables[name])
            variables.append(FieldVariable(name, role, sizes, attributes, single_levels(dataset, name)))
        notes += [
            f'the {sizes[dim]} entries of the dimension "{dim}" are taken for levels. If they are members or '
            f'simulations, set data.series="{dim}"'
            for dim in levels
            if not is_level(dataset, dim)
        ]
    return FieldSchema(tuple(variables), grid, coordinates, latitude, step, longitude), [*dict.fromkeys(notes)]


def _sizes(dataset: Any, name: str, role: str, grid: Mapping[str, int], series: str) -> dict[str, int] | None:
    """See `FieldVariable.sizes`; None if it is on another grid. `align` compares the lengths and the coordinates."""
    dims = {short_name(dim): dim for dim in space_dimensions(dataset, name, series)}
    on_grid = {dim: size for dim, size in grid.items() if dims.pop(short_name(dim), None)}
    if len(on_grid) < 2 and (dims or role == TARGET):
        return None
    return {dim: int(dataset.sizes[dim]) for dim in dims.values()} | on_grid


def _coordinates(
    dataset: Any, name: str, dims: Sequence[str], series: str, *, with_singles: bool = True
) -> dict[str, Any]:
    """Those of a variable along these dimensions. Single values are such as a height, or the map's projection."""
    projection = dataset.variables[name].attrs.get("grid_mapping")
    coordinates = {}
    for key in [*dataset[name].coords, *([projection] if projection in dataset.variables else [])]:
        variable = dataset.variables[key]
        is_time = key == time_coordinate(dataset, name) or " since " in str(variable.attrs.get("units"))
        long_dims = {dim for dim in variable.dims if dataset.sizes[dim] > 1}
        is_single = with_singles and not (is_time or is_member(dataset, key, series) or key in ("time", "step"))
        if long_dims <= {*dims} and (long_dims or is_single):
            coordinates[str(key)] = coordinate_of(variable, dims)
    return coordinates
