"""A script's own loop on CuPy arrays has the results of NumPy, and does not wait for the GPU before `run.step`."""

import json
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
from support.runs_on_ranks import on_ranks  # noqa: F401

import hpctrain
from hpctrain.errors import ModelError
from hpctrain.launch.world import joined_world
from hpctrain.run.saving.state_tree import decode, encode

pytestmark = pytest.mark.gpu

X, Y = np.random.default_rng(0).normal(size=(13, 3)).astype(np.float32), np.arange(13)


@pytest.fixture
def world():
    return joined_world()


def test_batches_and_their_values_stay_on_the_gpu(cupy_library, tmp_path):
    cupy = cupy_library.cupy
    counts = sys.modules.get("cupy_on_host.counts")  # a GPU does not count
    counted = counts.counted if counts else lambda: nullcontext(SimpleNamespace(waits=0))
    with hpctrain.Run("test", "run.curves=false", "run.device=cpu", dir=tmp_path) as run:
        loader = run.loader((cupy.asarray(X), cupy.asarray(Y)), 13, shuffle=False)
        for _ in loader:  # before the first step, the check of resumes reads the script's arrays
            run.step()
        with counted() as of_loader:
            ((x, y),) = loader
        with counted() as of_values:
            results = run.mean(x), run.mean(y, y), run.sum(x), run.gather(y)
        assert (of_loader.waits, of_values.waits) == (0, 0)
        for result, expected in zip([x, *results], [X, X.mean(), 1.0, X.sum(0), Y], strict=True):
            np.testing.assert_allclose(result.get(), expected, rtol=1e-5)
        with pytest.raises(ModelError, match="weights that are negative or not finite"):
            run.step(loss=run.mean(x, x))


def test_tracked_arrays_come_back_as_they_were(cupy_library):
    cupy = cupy_library.cupy
    state = [cupy.asarray(X).T, cupy.asarray(Y)[3], cupy.asarray(X[:0])]
    stored = encode(state, "state")
    for on_host in (False, True):
        loaded = decode(lambda name: np.array(stored[name][...], order="C"), on_host=on_host)
        for array, expected in zip(loaded, state, strict=True):
            np.testing.assert_array_equal(array if on_host else array.get(), expected.get(), strict=True)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("libraries", ["cupy cupy", "cupy numpy", "numpy cupy"])
def test_a_script_resumes_exactly_and_says_nothing(cupy_library, repository, tmp_path, libraries):
    def start(library, folder, *stop):
        command = sys.executable, repository / "tests/support/array_loop.py", library, tmp_path / folder, *stop
        done = subprocess.run(command, capture_output=True, text=True, timeout=600)
        assert done.returncode == (75 if stop else 0), done.stdout + done.stderr
        assert "restore" not in done.stdout
        assert "WARNING" not in done.stdout
        return done.stdout.partition("result:")[2].partition("\n")[0]

    first, second = libraries.split()
    start(first, "parts", "6")
    expected = json.loads(start("numpy", "whole"))["weights"]
    assert json.loads(start(second, "parts"))["weights"] == pytest.approx(expected, rel=1e-10)
