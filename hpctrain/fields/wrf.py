"""Gives the output of WRF, and of models that write like it, the coordinates that the CF conventions would have."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from hpctrain.fields.times import EPOCH

_DATES = "Times"
_PLACES = ("XLAT", "XLONG", "XLAT_M", "XLONG_M")


def with_coordinates(dataset: Any) -> Any:
    """An `xarray.Dataset` that is not decoded, with its dates as numbers and its places without a time.

    Other data are returned as they are, and so are the places of a nest that moves.
    """
    coordinates = {}
    dates = dataset.variables.get(_DATES)
    if dates is not None and dates.ndim == 1 and dates.dtype.kind in "SUO" and dates.dims[0] not in dataset.variables:
        with suppress(ValueError):
            seconds = np.char.replace(dates.values.astype(str), "_", "T").astype("datetime64[s]").astype(np.int64)
            coordinates[dates.dims[0]] = dates.dims, seconds, {"units": EPOCH, "calendar": "proleptic_gregorian"}
    for name in filter(dataset.variables.__contains__, _PLACES):
        places = dataset.variables[name]
        if places.ndim == 3 and len(places) and np.array_equal(places[0].values, places[-1].values):
            coordinates[name] = places[0]
    return dataset.assign_coords(coordinates) if coordinates else dataset
