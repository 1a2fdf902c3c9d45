"""`GridRecord`: the grids of the arrays that a run reads, as its preparation stores them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.data.grid import Axis, SampleGrid
from hpctrain.errors import DataError

_FORMAT = 1


@dataclass(frozen=True)
class GridRecord:
    """It has no value and no coordinate of any sample.

    Attributes:
        features: by the names of the arrays, in the order in which the model gets them.
        target: None if none is read.
        accepted: differences from the grids of training that the user has accepted. A run records them,
            because `data.changed` holds for one start only.
    """

    features: Mapping[str, SampleGrid]
    target: SampleGrid | None
    accepted: tuple[str, ...] = ()

    def to_arrays(self) -> dict[str, np.ndarray]:
        """The entries for preparation.npz: "grids" is JSON, which names the arrays that have the coordinates."""
        arrays = {}
        keys: dict[bytes, str] = {}

        def describe_axis(axis: Axis) -> dict[str, Any]:
            key = ""
            if axis.coordinates is not None:
                content = axis.coordinates.dtype.str.encode() + axis.coordinates.tobytes()
                key = keys.setdefault(content, f"coordinates_{len(keys)}")
                arrays[key] = axis.coordinates
            return {**vars(axis), "coordinates": key}

        def describe(grid: SampleGrid) -> dict[str, Any]:
            return {**vars(grid), "axes": [*map(describe_axis, grid.axes)]}

        features = {name: describe(grid) for name, grid in self.features.items()}
        target = describe(self.target) if self.target else None
        record = {"format": _FORMAT, "features": features, "target": target, "accepted": self.accepted}
        return {"grids": np.array(json.dumps(record)), **arrays}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, np.ndarray]) -> GridRecord | None:
        """The record in a preparation; None for other data than arrays, and for older runs. Raises DataError."""

        def grid(entry: Mapping[str, Any]) -> SampleGrid:
            axes = (Axis(**{**axis, "coordinates": arrays.get(axis["coordinates"])}) for axis in entry["axes"])
            return SampleGrid(tuple(axes), entry["units"], entry["sample_axis"])

        if "grids" not in arrays:
            return None
        try:
            record = json.loads(str(arrays["grids"]))
            if record["format"] != _FORMAT:
                raise ValueError(f"they have format {record['format']!r}, not {_FORMAT}: install a newer hpctrain")
            features = {name: grid(entry) for name, entry in record["features"].items()}
            return cls(features, grid(record["target"]) if record["target"] else None, tuple(record["accepted"]))
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise DataError(f"the grids in the run's preparation cannot be read: {error}") from None
