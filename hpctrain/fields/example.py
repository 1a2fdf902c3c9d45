"""data.source="ocean": made-up daily fields of a basin with an island, in which two gyres carry heat and salt."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.fields.files import require

_HEIGHT, _WIDTH, _NUM_DAYS, _SPIN_UP_DAYS = 30, 44, 730, 60


def ocean() -> Any:
    """An `xarray.Dataset` with the states "sst" and "salinity", the forcing "wind", and the constant "depth"."""
    require("xarray", "cftime")
    import xarray

    random = np.random.default_rng(0)
    y, x = np.meshgrid(np.linspace(0, 1, _HEIGHT), np.linspace(0, 1, _WIDTH), indexing="ij")
    from_island = np.hypot(1.5 * (x - 0.7), y - 0.35)
    depth = 4000 * np.tanh(6 * (from_island - 0.11).clip(min=0))
    # The flow follows the lines of a stream function, which is zero on the coasts. It is in cells for a day.
    stream = 14 * np.sin(np.pi * x) * np.sin(2 * np.pi * y) * depth / 4000
    northward, eastward = np.gradient(stream, axis=1), -np.gradient(stream, axis=0)

    calm = np.stack([24 - 14 * y, 35 + np.cos(2 * np.pi * x)])
    state, strength, states, winds = calm.copy(), 1.0, [], []
    for _ in range(_SPIN_UP_DAYS + _NUM_DAYS):
        states.append(state)
        winds.append(8 * strength)
        state = _carried(state, strength * northward, strength * eastward)
        storm = np.exp(-((x - random.random()) ** 2 + (y - random.random()) ** 2) / 0.01)
        state += 0.03 * (calm - state) + storm * random.normal(size=(2, 1, 1)) * [[[0.8]], [[0.2]]]
        strength = 0.85 * strength + 0.06 + 0.3 * random.normal()

    sst, salinity = np.where(depth > 0, np.array(states[_SPIN_UP_DAYS:]), np.nan).round(3).swapaxes(0, 1)
    grid = "lat", "lon"
    variables = {
        "sst": (("time", *grid), sst.astype(np.float32), {"long_name": "sea surface temperature", "units": "degC"}),
        "salinity": (("time", *grid), salinity.astype(np.float32), {"long_name": "salinity", "units": "g/kg"}),
        "wind": ("time", np.round(winds[_SPIN_UP_DAYS:], 2).astype(np.float32), {"units": "m/s"}),
        "depth": (grid, depth.round().astype(np.float32), {"units": "m"}),
    }
    coordinates = {
        "time": ("time", np.arange(_NUM_DAYS), {"units": "days since 2020-01-01"}),
        "lat": ("lat", 20.0 + np.arange(_HEIGHT), {"units": "degrees_north"}),
        "lon": ("lon", -65.0 + np.arange(_WIDTH), {"units": "degrees_east"}),
    }
    return xarray.Dataset(variables, coordinates)


def _carried(state: np.ndarray, northward: np.ndarray, eastward: np.ndarray) -> np.ndarray:
    """Each point takes the value from where its water was a day before, by linear interpolation."""
    rows, columns = np.indices((_HEIGHT, _WIDTH))
    rows, columns = (rows - northward).clip(0, _HEIGHT - 1.001), (columns - eastward).clip(0, _WIDTH - 1.001)
    south, west = rows.astype(int), columns.astype(int)
    up, right = rows - south, columns - west
    below = (1 - right) * state[:, south, west] + right * state[:, south, west + 1]
    above = (1 - right) * state[:, south + 1, west] + right * state[:, south + 1, west + 1]
    return np.asarray((1 - up) * below + up * above)
