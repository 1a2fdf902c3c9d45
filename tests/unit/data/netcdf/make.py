"""Writes the netCDF files of this folder with the libraries that users have: pip install netCDF4 xarray."""

from importlib import import_module
from pathlib import Path

import numpy as np

netcdf, xarray = import_module("netCDF4"), import_module("xarray")
here = Path(__file__).parent

fields = xarray.Dataset(
    {
        "wind": (("time", "y", "x"), np.arange(48.0).reshape(4, 4, 3)),
        "label": ("time", ["calm", "gale", "föhn", "calm"]),
        "height": (("y", "x"), np.ones((4, 3))),
        "time_bounds": (("time", "ends"), np.zeros((4, 2))),
        "projection": ((), 0),
    },
    coords={"time": [10, 20, 30, 40], "y": [1.0, 2.0, 3.0, 4.0], "station": ("time", [7, 8, 9, 7])},
)
fields.time.attrs["bounds"] = "time_bounds"
fields.to_netcdf(here / "fields.nc", format="NETCDF4_CLASSIC")

with netcdf.Dataset(here / "coded.nc", "w") as file:
    file.createDimension("sample", 4)

    def write(name: str, stored: np.ndarray, fill: int | None = None, **attributes: object) -> None:
        variable = file.createVariable(name, stored.dtype, ("sample",), fill_value=fill)
        variable.setncatts(attributes)
        variable.set_auto_maskandscale(False)
        variable[: len(stored)] = stored

    write("unsigned", np.array([0, 200, 255, 254], "u1").view("i1"), -1, _Unsigned="true")
    packing = {"scale_factor": np.float32(0.5), "add_offset": np.float32(5)}
    write("packed", np.array([0, 40000, 65535, 3], "u2").view("i2"), -1, _Unsigned="true", **packing)
    write("unwritten", np.array([1, 2, 3], "f4"))
    write("counts", np.array([1, 2], "i4"))
    write("bytes", np.array([255, 2, 3, 4], "u1"))
    write("valid", np.array([1, -999, 10, 11], "f4"), valid_range=np.array([0, 10], "f4"))
    write("y", np.array([0, 1, -9, 1], "i4"), -9)
