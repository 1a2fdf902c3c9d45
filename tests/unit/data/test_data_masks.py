"""Points that are missing in every sample, in inputs and in targets."""

import numpy as np
import pytest

from hpctrain.data.preparation_file import from_arrays, from_state, to_state
from hpctrain.errors import DataError
from hpctrain.layout.slabs import DomainPart

LAND = np.arange(24).reshape(4, 6) % 5 == 0


@pytest.fixture
def arrays():
    u, v, y = np.random.default_rng(0).normal(size=(3, 40, 4, 6))
    return {"u": np.where(LAND, np.nan, 280 + 9 * u), "v": v, "y": np.where(LAND, np.nan, 1000 + y)}


def stored(folder, **arrays):
    for name, array in arrays.items():
        np.save(folder / name, array)
    return {"source": "npy", "path": str(folder), "test_fraction": 0.0, "normalize": "standard", "missing": "impute"}


@pytest.mark.parametrize("shape", [[], [2, 4, 6]])
def test_masked_inputs_get_the_mean_of_their_array(arrays, tmp_path, open_ranks, everything, shape):
    opened = open_ranks(3, **stored(tmp_path, **arrays), shape=shape)
    assert any("at 5 of 48 points of the inputs" in note for note in opened[0].report)
    sea = arrays["u"][:, ~LAND]
    for name, expected in {"fill": sea.mean(), "shift": sea.mean(), "divisor": sea.std()}.items():
        values = np.broadcast_to(opened[0].preparation[name], opened[0].train.sample_shape).reshape(2, 4, 6)
        np.testing.assert_allclose(values[0, LAND], expected)
    np.testing.assert_allclose(everything(opened)[1].reshape(40, 2, 4, 6)[:, 0, LAND], 0, atol=1e-12)


def test_masked_inputs_get_the_mean_of_their_channel(arrays, tmp_path, open_one):
    x = np.stack([arrays["u"], arrays["y"], arrays["u"] * np.nan], axis=1)
    fill = open_one(**stored(tmp_path, x=x, y=np.arange(40) % 2)).preparation["fill"]
    np.testing.assert_allclose(fill[:, 0, 0], [np.nanmean(x[:, 0]), np.nanmean(x[:, 1]), np.nanmean(x)])


@pytest.mark.parametrize(("name", "message"), [("v", '"v" has no value in any'), ("y", "no samples left")])
def test_an_array_without_any_value_is_refused(arrays, tmp_path, open_one, name, message):
    arrays[name][:] = np.nan
    with pytest.raises(DataError, match=message):
        open_one(**stored(tmp_path, **arrays))


@pytest.mark.parametrize(("missing", "number"), [("refuse", 10), ("drop", 5)])
def test_the_advice_for_a_mask_is_to_impute(arrays, tmp_path, open_ranks, missing, number):
    with pytest.raises(
        DataError, match=f'{number} points of its arrays are missing in every sample.*"impute"'
    ) as caught:
        open_ranks(2, **stored(tmp_path, **arrays) | {"missing": missing})
    assert '"drop"' not in str(caught.value)


@pytest.mark.parametrize(("size", "missing", "units"), [(1, "impute", "standard"), (3, "drop", "none")])
def test_only_samples_with_further_gaps_are_dropped(arrays, tmp_path, open_ranks, everything, size, missing, units):
    y = arrays["y"]
    y[0, 0, 1] = y[20] = np.nan
    opened = open_ranks(size, **stored(tmp_path, x=arrays["v"], y=y) | {"missing": missing}, normalize_targets=units)
    kept = np.delete(y, [0, 20], axis=0).reshape(38, 24)
    targets = everything(opened)[2]
    np.testing.assert_allclose(targets, kept if units == "none" else (kept - np.nanmean(kept)) / np.nanstd(kept))
    saved = from_arrays(from_state(to_state(opened[0].preparation), "checkpoint")).targets
    np.testing.assert_allclose(saved.decode(np.nan_to_num(targets)), kept)
    assert not any("nan" in note for note in opened[0].report)


def test_a_rank_reads_its_rows_of_a_masked_target(arrays, tmp_path, open_one, monkeypatch):
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)
    samples = open_one(**stored(tmp_path, x=arrays["u"], y=arrays["y"])).train
    _, targets = samples.part(DomainPart(1, 2, range(2, 4), 4, gives_rows=True)).read(np.arange(40))
    np.testing.assert_array_equal(targets, arrays["y"][:, 2:].reshape(40, 12))


def test_the_mask_of_training_holds_for_test_data(arrays, tmp_path, open_one):
    x = arrays["v"]
    data = open_one(**stored(tmp_path, x_train=x, y_train=arrays["y"], x_test=x, y_test=x))
    np.testing.assert_array_equal(data.test.read(np.arange(40))[1], np.where(LAND, np.nan, x).reshape(40, 24))
