"""Small series of fields, and what xarray computes for them."""

import numpy as np
import pandas as pd
import xarray as xr

GRID = ("lat", "lon")
RECOMMENDED = ("data.anomalies=true", "data.future_forcings=true", "model.wrap=true")


def weather(num_times=30, seed=0, start="2001-01-01"):
    """Waves that move east. "sst" has a land mask, "z" has levels, "sun" is a forcing and "height" a constant."""
    random = np.random.default_rng(seed)
    lat, lon = np.linspace(70, 10, 7), np.arange(0.0, 360, 40)
    phase = np.deg2rad(lon) - 0.4 * np.arange(num_times)[:, None, None] + np.deg2rad(lat)[:, None] + seed

    def wave(mean, size):
        return (mean + size * (np.sin(phase) + 0.1 * random.normal(size=phase.shape))).astype(np.float32)

    sst = wave(15, 3)
    sst[:, :2, :3] = np.nan
    variables = {
        "t2m": (("time", *GRID), wave(280, 10), {"units": "K", "long_name": "temperature"}),
        "sst": (("time", *GRID), sst, {"units": "degC"}),
        "z": (("time", "level", *GRID), np.stack([wave(5e4, 900), wave(1e4, 300)], 1), {"units": "m2 s-2"}),
        "sun": ("time", np.cos(np.arange(num_times) / 3).astype(np.float32)),
        "height": (GRID, np.add.outer(lat, lon).astype(np.float32)),
    }
    coordinates = {
        "time": pd.date_range(start, periods=num_times, freq="6h"),
        "level": ("level", [500, 850], {"units": "hPa"}),
        "lat": ("lat", lat, {"units": "degrees_north"}),
        "lon": ("lon", lon, {"units": "degrees_east"}),
    }
    return xr.Dataset(variables, coordinates)


def with_days(data):
    """With a course of the day in "t2m" and "sst"."""
    course = 40 * np.sin(np.deg2rad(15 * data.time.dt.hour + data.lon)).astype(np.float32)
    return data.assign({name: data[name].copy(data=(data[name] + course).values) for name in ("t2m", "sst")})


def by_lead(values):
    """The mean over all else, by area."""
    others = [dim for dim in values.dims if dim != "prediction_timedelta"]
    return values.astype(np.float64).weighted(np.cos(np.deg2rad(values.lat))).mean(others).values


def rmse(error):
    return np.sqrt(by_lead(error.astype(np.float64) ** 2))


def truth_for(forecast, data):
    """The data at the times that a forecast is for."""
    valid = forecast.time + forecast.prediction_timedelta
    return data.rename(time="valid").sel(valid=valid).drop_vars("valid")
