"""The header says what is done to the inputs, and where the validation data come from."""

import numpy as np
import pytest

from hpctrain.job.load import load_job
from hpctrain.train.job_data import JobData

STANDARD = "standardised to mean 0 and deviation 1 (data.normalize); float32, shape [2]"


@pytest.mark.parametrize(
    ("has_test_arrays", "settings", "inputs", "validation"),
    [
        (False, "", STANDARD, "held out from the data at random (data.test_fraction=0.2)"),
        (True, "data.normalize=none", "not scaled; float32, shape [2]", "x_test and y_test in {}"),
        (
            False,
            "data.normalize=none data.scale=4 data.test_fraction=0",
            "divided by 4 (data.scale); float32, shape [2]",
            "none",
        ),
        (
            True,
            "data.test_split=fraction data.split=stratified data.test_fraction=0.5",
            STANDARD,
            "held out from the data at random within each class (data.test_fraction=0.5)",
        ),
    ],
)
def test_rows_of_the_header(tmp_path, has_test_arrays, settings, inputs, validation):
    arrays = {"x": np.arange(40).reshape(20, 2), "y": np.arange(20) % 2}
    if has_test_arrays:
        arrays |= {"x_test": arrays["x"][:4], "y_test": arrays["y"][:4]}
    np.savez(path := tmp_path / "data.npz", **arrays)
    job = load_job(None, ["data.source=npy", f"data.path={path}", "model.kind=mlp", *settings.split()])
    data = JobData.of(job).open_alone()
    assert (data.inputs, data.validation) == (inputs, validation.format(path))
