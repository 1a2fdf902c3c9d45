"""Says in the metadata of predicted fields how they lie: always as in training, whatever the order of the new file."""

from __future__ import annotations

import json

import numpy as np

from hpctrain.data.decoding import Decoding
from hpctrain.data.grid import short_name
from hpctrain.data.grid_record import GridRecord

_MOST_COORDINATES = 2**16  # each part repeats them


def prediction_metadata(decoding: Decoding, trained: GridRecord | None, present: GridRecord | None) -> dict[str, str]:
    """Their "units", and as JSON their "dimensions" and "coordinates". `present`: of the aligned features."""
    if trained is None or decoding.classes is not None or decoding.is_binary:
        return {}
    grid, *others = trained.features.values() if decoding.reconstructs else [trained.target]
    if grid is None or others:
        return {}
    metadata = {"units": grid.units} if grid.units else {}
    shape = decoding.predictions(np.zeros((0, np.prod(grid.shape, dtype=int)))).shape[1:]
    if not (grid.axes and all(grid.names) and shape == grid.shape):
        return metadata
    # With data.changed=accept, the features may lie in another region.
    of_features = {
        (short_name(axis.name), axis.length): axis.coordinates
        for feature in (present.features.values() if present else ())
        for axis in feature.axes
        if axis.coordinates is not None
    }
    coordinates = {}
    for axis in grid.axes:
        values = of_features.get((short_name(axis.name), axis.length), axis.coordinates)
        if values is not None and axis.length <= _MOST_COORDINATES:
            coordinates[axis.name] = values.tolist()
    return {**metadata, "dimensions": json.dumps(grid.names), "coordinates": json.dumps(coordinates)}
