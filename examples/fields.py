"""Tomorrow's fields from today's, read from Zarr with xarray: a task with averaged weights and early stopping.

pip install xarray zarr
mpirun -n 2 python fields.py

The first start writes weather.zarr: temperature and humidity that a steady wind carries around the globe.
"""

import sys
from pathlib import Path

import numpy as np
import torch
import xarray as xr
from torch import nn

import hpctrain


def write_weather(path: Path) -> None:
    """120 days, with a chunk for each, so that a rank reads only its own."""
    generator, days = np.random.default_rng(0), [np.zeros((2, 16, 32))]
    for _ in range(130):
        days.append(0.9 * np.roll(days[-1], 1, axis=2) + generator.normal(0, 0.4, (2, 16, 32)))
    fields, dims = np.float32(days[-120:]), ("day", "lat", "lon")
    weather = xr.Dataset(
        {"temperature": (dims, fields[:, 0]), "humidity": (dims, fields[:, 1])},
        coords={"lat": np.linspace(-84, 84, 16)},
    )
    unfinished = path.with_suffix(".new")
    weather.to_zarr(unfinished, mode="w", encoding={name: {"chunks": (1, 16, 32)} for name in weather}, zarr_format=2)
    unfinished.rename(path)


class Days(torch.utils.data.Dataset):
    """A sample is a day and the next one, each (variables, lat, lon)."""

    def __init__(self, weather: xr.Dataset) -> None:
        self.weather = weather[["temperature", "humidity"]]  # a store does not keep the order of its variables

    def __len__(self) -> int:
        return self.weather.sizes["day"] - 1

    def __getitem__(self, day: int) -> dict[str, torch.Tensor]:
        today, tomorrow = torch.tensor(self.weather.isel(day=slice(day, day + 2)).to_dataarray().values).unbind(1)
        return {"today": today, "tomorrow": tomorrow}


class Forecast(hpctrain.Task):
    """Errors count by the area of their cells."""

    def __init__(self, path: str | Path = "weather.zarr") -> None:
        self.weather = xr.open_dataset(path, engine="zarr")  # reads no field yet
        area = torch.tensor(self.weather.lat.values).deg2rad().cos()
        self.area = (area / area.mean())[:, None]

    def model(self):
        return nn.Sequential(nn.Conv2d(2, 32, 3, padding=1), nn.GELU(), nn.Conv2d(32, 2, 3, padding=1))

    def datasets(self):
        return Days(self.weather.isel(day=slice(100))), Days(self.weather.isel(day=slice(100, None)))

    def inputs(self, batch):
        return batch["today"]

    def loss(self, outputs, batch):
        return ((outputs - batch["tomorrow"]).square() * self.area.to(outputs)).mean((1, 2, 3))

    def derived_metrics(self, means):
        return {"rmse": means["loss"] ** 0.5}


if __name__ == "__main__":
    world, store = hpctrain.init(), Path("weather.zarr")
    if world.rank == 0 and not store.exists():
        write_weather(store)
    world.barrier()
    hpctrain.fit(
        Forecast(store),
        *("run.dir=runs/forecast", "run.resume=auto", "optimizer.name=adam", "optimizer.lr=0.02"),
        *("training.epochs=100", "training.batch_size=8"),
        "training.ema=0.9",  # evaluations use the moving average of the weights
        'training.early_stopping={metric = "test_rmse", patience = 2, min_delta = 0.001}',
        *sys.argv[1:],
    )
