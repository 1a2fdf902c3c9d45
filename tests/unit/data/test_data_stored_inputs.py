"""8-bit samples stay bytes, and a batch gets the bits that it would get from the same numbers as floats."""

import numpy as np
import pytest

from hpctrain.data import prepared_samples
from hpctrain.data.loader import Loader
from hpctrain.data.open import open_data
from hpctrain.data.prepared_samples import left_to_device
from hpctrain.data.stored_inputs import ByteTransform
from hpctrain.data.transform import Transform
from hpctrain.job.settings import Data
from hpctrain.layout.slabs import WHOLE, DomainPart

BYTES = np.random.default_rng(0).integers(0, 256, (60, 3, 8, 6), np.uint8)
SCALED = {"normalize": "none", "scale": 255}
DOMAINS = WHOLE, DomainPart(1, 2, range(4, 8), 8), DomainPart(features=range(40, 100))


def opened(folder, values, for_gpu, **settings):
    np.save(folder / "x.npy", values)
    np.save(folder / "y.npy", np.arange(len(values)) % 3)
    data = Data(source="npy", path=str(folder), **settings)
    return open_data(data, dtype="float32", rank=0, size=1, gather=lambda value: [value], is_for_gpu=lambda: for_gpu)


def inputs_of(dataset):
    loader = Loader(dataset, batch_size=23, rank=0, size=1, seed=0, shuffle=True, prefetch=0)
    return [part.inputs for batch in loader.epoch(0) for part in batch.split(2)]


@pytest.mark.parametrize("small_bytes", [0, 2**20])
@pytest.mark.parametrize("stored", [np.uint8, np.int8])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"normalize_per": "sample_shape"},
        {"normalize": "none"},
        SCALED,
        SCALED | {"scale": 0.3},
        {"order": "chunks"},
    ],
)
def test_host_and_device_give_the_bits_of_floats(tmp_path, monkeypatch, settings, stored, small_bytes):
    monkeypatch.setattr(prepared_samples, "SMALL_BYTES", small_bytes)
    monkeypatch.setattr("hpctrain.data.stored_inputs._LEAST_BLOCK_VALUES", 500)
    values = BYTES.view(stored)
    data = opened(tmp_path, values, for_gpu=True, **settings)
    transform = Transform(
        values.shape[1:], np.dtype(np.float32), None, *map(data.preparation.get, ("shift", "divisor"))
    )
    order = Loader(data.train, batch_size=23, rank=0, size=1, seed=0, shuffle=True, prefetch=0).epoch(0)
    as_bytes = left_to_device(data.train)
    whole = transform(np.concatenate([as_bytes.read(batch.ids)[0] for batch in order]))
    assert {*map(bytes, as_bytes.read(np.arange(48))[0])} < {*map(bytes, values)}
    for domain in DOMAINS:
        part, (expected, _) = data.train.part(domain), domain.cut(whole, whole)
        np.testing.assert_array_equal(np.concatenate(inputs_of(part)), expected, strict=True)
        lazy = inputs_of(left_to_device(part))
        assert {inputs.stored.dtype for inputs in lazy} == {values.dtype}
        on_device = [inputs.on_device(np.array, np.asarray) for inputs in lazy]
        np.testing.assert_array_equal(np.concatenate(on_device), expected, strict=True)
        np.testing.assert_array_equal(np.concatenate([*map(np.asarray, lazy)]), expected, strict=True)


@pytest.mark.parametrize(("settings", "for_gpu", "itemsize"), [(SCALED, False, 1), ({}, True, 1), ({}, False, 4)])
def test_floats_are_kept_only_if_a_host_would_normalise_each_batch(tmp_path, settings, for_gpu, itemsize):
    data = opened(tmp_path, BYTES, for_gpu=for_gpu, **settings)
    assert sum(samples.num_bytes for samples in data.prepared) // BYTES.size == itemsize


def test_ranks_agree_on_sharing_whether_or_not_they_have_a_gpu(tmp_path):
    values = np.zeros((4000, 3, 8, 6), np.uint8)
    assert [opened(tmp_path, values, for_gpu).prepared[0].is_tiny for for_gpu in (False, True)] == [False, False]


def test_a_part_of_the_rows_keeps_one_mean_for_each_channel():
    of_channels, uploaded = np.full((3, 1, 1), 2.0), []
    transform = ByteTransform(Transform((3, 8, 6), np.dtype(np.float32), None, of_channels, of_channels), BYTES.dtype)
    transform.part(DOMAINS[1]).on_device(BYTES[:, :, 4:], lambda array: uploaded.append(array) or array, np.asarray)
    assert [array.size for array in uploaded[:2]] == [3, 3]


def test_a_divisor_that_float32_would_round_takes_float64():
    def is_cheap(divisor):
        return ByteTransform(Transform((), np.dtype(np.float32), divisor=divisor), BYTES.dtype).is_cheap

    assert [is_cheap(255.0), is_cheap(None), is_cheap(0.3)] == [True, True, False]


def test_a_transform_that_can_overflow_stays_on_the_host():
    transform = Transform((2,), np.dtype(np.float32), divisor=1e-37)
    assert ByteTransform.if_it_pays(transform, BYTES.dtype, lambda: True) is None
