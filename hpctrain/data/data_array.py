"""Aligns a DataArray of xarray with the grid of training. NumPy would take its values in the order that they have."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.data.grid import Axis, SampleGrid, align, short_name
from hpctrain.data.grid_record import GridRecord


def align_data_array(samples: Any, record: GridRecord | None) -> tuple[Any, tuple[str, ...]]:
    """The aligned values, and notes on what was aligned and what differs. Other samples are returned as they are."""
    is_data_array = all(hasattr(samples, name) for name in ("dims", "coords", "ndim")) and samples.ndim
    if not is_data_array or record is None or len(record.features) != 1:
        return samples, ()
    ((name, trained),) = record.features.items()
    sample_axis = [dim for dim in samples.dims if short_name(str(dim)) == short_name(trained.sample_axis)]
    samples = samples.transpose(*sample_axis[:1], ...)
    grid = SampleGrid(tuple(_axis(samples, dim) for dim in samples.dims[1:]), str(samples.attrs.get("units", "")))
    alignment = align(name, grid, trained)
    return alignment.apply(np.asarray(samples)), (*alignment.notes, *alignment.differences)


def _axis(samples: Any, dim: Any) -> Axis:
    if dim not in samples.coords or samples[dim].dtype.kind not in "iufUO":  # files have their dates as numbers
        return Axis(samples.sizes[dim], str(dim))
    values = np.asarray(samples[dim])
    dtype = {"f": "float64", "i": "int64", "u": "int64"}.get(values.dtype.kind, "str")
    return Axis(len(values), str(dim), values.astype(dtype), str(samples[dim].attrs.get("units", "")))
