"""A field has the same missing values wherever it is in its file, and those that a job on arrays would find."""

import netCDF4
import numpy as np
import pytest

from hpctrain import load_job
from hpctrain.train.tasks.find_task import create_task

STORED = np.random.default_rng(0).integers(0, 101, (30, 4, 4)).astype("u2")


def share_present(path, *settings):
    task = create_task(load_job(None, ["task.kind=field_forecast", f"data.path={path}", *settings]))
    return float(task.datasets()[0][0]["mask"].mean())


@pytest.mark.parametrize(("readers", "expected"), [("[]", 0.75), ("[reading]", 1)])
def test_the_valid_range_of_a_field_in_a_group_is_in_stored_units(tmp_path, readers, expected):
    with netCDF4.Dataset(tmp_path / "a.nc", "w") as file:
        for dimension, size in zip(("time", "y", "x"), STORED.shape, strict=True):
            file.createDimension(dimension, size)
        ice = file.createVariable("surface/ice", "u2", ("time", "y", "x"))
        ice[:] = STORED
        ice[:, 0] = 254
        ice.setncatts({"scale_factor": np.float32(0.01), "valid_range": np.array([0, 100], "u2")})
    assert share_present(tmp_path, "data.target=surface/ice", f"data.earlier_readers={readers}") == expected


@pytest.mark.parametrize(("fill", "readers", "expected"), [(0, "[]", 1), (0, "[reading]", 0.75), (65535, "[]", 0.75)])
def test_the_largest_integer_is_a_value_in_plain_hdf5(tmp_path, fill, readers, expected):
    h5py = pytest.importorskip("h5py")  # it has wheels for a new Python late
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("counts", data=STORED, fillvalue=fill)[:, 0] = 65535
    settings = "data.target=counts", 'data.dimensions=["time","y","x"]', f"data.earlier_readers={readers}"
    assert share_present(tmp_path / "a.h5", *settings) == expected
