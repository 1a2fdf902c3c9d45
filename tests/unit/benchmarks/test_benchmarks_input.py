"""The DataLoader that measures its statistics does the work of hpctrain, and the one that is given them does not."""

from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("h5py")

from benchmarks.input import hdf5
from benchmarks.input.agreement import check_agreement


def test_the_statistics_are_those_of_numpy():
    inputs = np.random.default_rng(0).normal(5, 3, (2 * hdf5.BLOCK_ROWS + 7, 11)).astype(np.float32)
    mean, deviation = hdf5.checked_statistics(inputs)
    np.testing.assert_allclose(mean, inputs.mean(axis=0, dtype=np.float64), rtol=1e-6)
    np.testing.assert_allclose(deviation, inputs.std(axis=0, dtype=np.float64), rtol=1e-6)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_bad_value_is_found(value):
    inputs = np.ones((hdf5.BLOCK_ROWS + 1, 3), np.float32)
    inputs[-1, 1] = value
    with pytest.raises(ValueError, match="missing or infinite"):
        hdf5.checked_statistics(inputs)


@pytest.mark.parametrize("name", hdf5.CASES)
def test_only_the_data_loader_that_measures_agrees_with_hpctrain(tmp_path, name):
    case = hdf5.CASES[name]
    case.write(tmp_path, 200)
    with pytest.raises(SystemExit, match='"DataLoader, in memory" gives other samples than "hpctrain"'):
        check_agreement(replace(case, agreeing=("hpctrain", hdf5.MEASURING, "DataLoader, in memory")), tmp_path)
