"""The areas of the cells of a grid: those that the files name, or else those that the coordinates give."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.sources.files import reading
from hpctrain.fields.files import OpenFiles
from hpctrain.fields.schema import FieldSchema

_HOLE = 4  # so many times the distance to the other neighbour is no cell, but a gap between selected ranges
_SAME_AREA = 2e-3  # relative: coordinates in float32 make even cells uneven


def with_areas(schema: FieldSchema, file: Path, files: Sequence[Path], opened: OpenFiles) -> FieldSchema:
    """`file`: one with the first target. Where the cosine is right, as on most regular grids, the schema stays."""
    measures = str(opened[file].variables[schema.variables[0].name].attrs.get("cell_measures", ""))
    for name in re.findall(r"\barea: *(\S+)", measures):
        for other in [file, *(other for other in files if name in other.name)]:  # CMIP has a file for the areas
            with reading(str(other)):
                areas = _stored_areas(opened[other], name, schema)
            if areas is not None and areas.any():
                return replace(schema, cell_areas=areas, weighting=name)
    with reading(str(file)):
        areas = _of_coordinates(schema, opened[file])
    if not areas.any() or np.allclose(areas / areas.sum(), schema.areas(), _SAME_AREA, 0):
        return schema
    return replace(schema, cell_areas=areas, weighting="the areas that their coordinates give")


def _stored_areas(dataset: Any, name: str, schema: FieldSchema) -> np.ndarray | None:
    """None unless the file has them on this grid. They are often missing on land."""
    if name not in dataset.variables or dict(dataset.variables[name].squeeze().sizes) != schema.grid:
        return None
    for dim in schema.grid.keys() & schema.coordinates.keys() & dataset.variables.keys():
        if not np.allclose(dataset.variables[dim].values, schema.coordinates[dim][1], atol=1e-4):
            return None
    areas: np.ndarray = dataset.variables[name].squeeze().transpose(*schema.grid).values.astype(np.float64)
    return np.where((areas > 0) & (areas < 1e30), areas, 0)  # netCDF's default fill value is larger


def _of_coordinates(schema: FieldSchema, dataset: Any) -> np.ndarray:
    if any(len(schema.coordinates[name][0]) > 1 for name in (schema.latitude, schema.longitude) if name):
        return _of_curvilinear(schema) if schema.latitude and schema.longitude else schema.areas()
    by_dim = {schema.coordinates[name][0][0]: name for name in (schema.longitude, schema.latitude) if name}
    return np.outer(*(_widths(schema, dataset, by_dim.get(dim, dim), size) for dim, size in schema.grid.items()))


def _widths(schema: FieldSchema, dataset: Any, name: str, size: int) -> np.ndarray:
    """Of the cells along a coordinate. Without bounds, a cell reaches halfway to its neighbours."""
    centres = np.asarray(schema.coordinates[name][1] if name in schema.coordinates else range(size))
    if centres.dtype.kind not in "iuf":
        return np.ones(size)
    unit = schema.radians_per_unit(name) if name in (schema.latitude, schema.longitude) else 1.0
    centres = unit * centres.astype(np.float64)
    if name == schema.longitude:
        centres = np.unwrap(centres)
    if not ((np.diff(centres) > 0).all() or (np.diff(centres) < 0).all()):
        return np.nan_to_num(np.cos(centres)).clip(min=0) if name == schema.latitude else np.ones(size)
    steps = np.pad(np.diff(centres), 1, "edge")
    halves = np.stack([steps[:-1], steps[1:]], 1) / 2
    halves = np.where(abs(halves) > _HOLE * abs(halves[:, ::-1]), halves[:, ::-1], halves)
    bounds = centres[:, None] + halves * [-1, 1]
    stored = dataset.variables.get(dataset.variables[name].attrs.get("bounds")) if name in dataset.variables else None
    if stored is not None and stored.shape == bounds.shape and np.isfinite(stored.values).all():
        bounds = unit * stored.values.astype(np.float64)
    if name == schema.latitude:
        bounds = np.sin(bounds.clip(-np.pi / 2, np.pi / 2))
    return np.asarray(np.ptp(np.unwrap(bounds) if name == schema.longitude else bounds, axis=1))


def _of_curvilinear(schema: FieldSchema) -> np.ndarray:
    """The cosine of the latitude, times the Jacobian of the coordinates. It is rough in the few cells around a pole."""
    lat, lon = (
        schema.on_grid(name).astype(np.float64) * schema.radians_per_unit(name)
        for name in (schema.latitude, schema.longitude)
    )
    areas = np.cos(lat) * abs(_slope(lat, 0) * _slope(lon, 1) - _slope(lat, 1) * _slope(lon, 0))
    if np.isnan(areas).all():
        return schema.areas()
    return np.asarray(np.nan_to_num(areas, nan=np.nanmedian(areas)).clip(min=0))  # beside points without coordinates


def _slope(angles: np.ndarray, axis: int) -> np.ndarray:
    steps = (np.diff(np.moveaxis(angles, axis, 0), axis=0) + np.pi) % (2 * np.pi) - np.pi
    steps = np.concatenate([steps[:1], steps, steps[-1:]])
    slope: np.ndarray = np.moveaxis((steps[:-1] + steps[1:]) / 2, 0, axis)
    return slope
