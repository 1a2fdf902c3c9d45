"""Neither the memory for prepared samples nor `data.workers` changes a batch."""

import threading
import time

import numpy as np
import pytest

from hpctrain.base.worker_threads import WorkerThreads
from hpctrain.data import prepared_samples
from hpctrain.data.decoded_copy import DecodedCopy, PrivateStorage
from hpctrain.data.loader import Loader
from hpctrain.data.sources import images
from hpctrain.data.sources.decoded_array import DecodedArray
from hpctrain.errors import DataError

X = np.random.default_rng(0).integers(0, 256, (60, 3, 8, 6), np.uint8)
LABELS = np.arange(len(X)) % 3


@pytest.fixture(autouse=True)
def as_large_data(monkeypatch):
    monkeypatch.setattr(prepared_samples, "SMALL_BYTES", 0)
    monkeypatch.setattr(prepared_samples, "_LEAST_GATHERED_BYTES", 1)
    monkeypatch.setattr("hpctrain.data.share.CHUNK_BYTES", 8000)
    monkeypatch.setattr("hpctrain.data.dataset._BLOCK_VALUES", 300)


def write(source, folder):
    path = folder / "data"
    if source == "npy":
        path = folder / "data.npz"
        np.savez(path, x=X, label=LABELS)
    elif source == "hdf5":
        with pytest.importorskip("h5py").File(path, "w") as file:
            file.create_dataset("x", data=X, chunks=(7, 3, 8, 6), compression="gzip")
            file["label"] = LABELS
    elif source == "csv":
        np.savetxt(path, np.column_stack([X.reshape(len(X), -1), LABELS]), "%d", ",")
    else:
        for number, pixels in enumerate(X):
            (path / str(LABELS[number])).mkdir(parents=True, exist_ok=True)
            pytest.importorskip("PIL.Image").fromarray(pixels.T).save(path / f"{LABELS[number]}/{number}.png")
    return {"source": source, "path": str(path)}


def batches(data):
    loader = Loader(data.train, batch_size=23, rank=0, size=1, seed=0, shuffle=True, prefetch=2)
    return [(batch.ids, batch.inputs, batch.targets) for batch in (*loader.epoch(0), *loader.evaluation(9))]


def keep(data):
    for samples in data.prepared:
        if not samples.has_memory:
            samples.keep_in(np.zeros(samples.num_bytes, np.uint8))


@pytest.mark.parametrize(
    ("source", "settings"),
    [
        ("npy", {}),
        ("hdf5", {}),
        ("hdf5", {"order": "chunks"}),
        ("csv", {}),
        ("csv", {"partition": "batch"}),
        ("images", {}),
        ("images", {"partition": "hash"}),
    ],
)
def test_workers_and_memory_change_no_bit(open_one, tmp_path, source, settings):
    settings = {**settings, **write(source, tmp_path)}
    plain, data = open_one(**settings), open_one(**settings, workers=3)
    assert data.fingerprint == plain.fingerprint
    np.testing.assert_equal(batches(data), batches(plain))
    keep(data)
    np.testing.assert_equal(batches(data), batches(plain))


@pytest.mark.parametrize("settings", [{}, {"normalize": "none"}, {"partition": "range"}])
def test_workers_decode_at_the_same_time(open_one, tmp_path, monkeypatch, settings):
    decode, threads, have_met = images.decode_image, set(), threading.Event()

    def meeting(*arguments):
        if threading.current_thread().name.startswith("hpctrain-worker"):
            threads.add(threading.current_thread())
            if len(threads) == 2:
                have_met.set()
            assert have_met.wait(60)
        return decode(*arguments)

    monkeypatch.setattr(images, "decode_image", meeting)
    batches(open_one(**write("images", tmp_path), **settings, workers=2, decoded_copy="none"))
    assert len(threads) == 2


def test_a_worker_reports_a_damaged_image_at_every_read(open_one, tmp_path):
    data = open_one(**write("images", tmp_path), workers=3, decoded_copy="none", test_fraction=0.0)
    keep(data)
    (tmp_path / "data/1/31.png").write_bytes(b"damaged")
    for _ in range(2):
        with pytest.raises(DataError, match=r"31\.png"):
            batches(data)


def test_threads_that_need_the_same_piece_decode_it_once():
    regions = []

    def decode(region):
        regions.append(region)
        time.sleep(0.005)  # so that the threads meet
        return [X[region]]

    array = DecodedArray("x", X.shape, X.dtype, (20, 3, 8, 6), decode, is_encrypted=False)
    DecodedCopy([array], PrivateStorage(1e9))
    np.testing.assert_equal([*WorkerThreads(4).map(array.__getitem__, [np.arange(60)] * 4)], [X] * 4)
    assert len(regions) == 3


@pytest.mark.parametrize(("source", "settings"), [("hdf5", {}), ("images", {}), ("csv", {"partition": "batch"})])
def test_the_prepared_form_replaces_the_stored_one_without_reading_a_file(open_one, tmp_path, source, settings):
    data = open_one(**write(source, tmp_path), **settings)
    expected = batches(data)
    data.test.read(np.arange(len(data.test)))
    data.free_stored_samples()
    assert not data.is_in_memory
    keep(data)
    (tmp_path / "data").rename(tmp_path / "moved")
    data.free_stored_samples(0.5)
    assert data.is_in_memory
    assert not data.decoded_copy.spare_bytes
    np.testing.assert_equal(batches(data), expected)


def test_decoded_labels_are_no_reason_to_read_all_inputs(open_one, tmp_path):
    with pytest.importorskip("h5py").File(tmp_path / "data", "w") as file:
        file["x"] = X
        file.create_dataset("label", data=LABELS, compression="gzip")
    data = open_one(source="hdf5", path=str(tmp_path / "data"))
    keep(data)
    data.free_stored_samples()
    assert not any(samples._is_kept.any() for samples in data.prepared)


def test_packed_chunks_are_replaced_too(open_one, tmp_path):
    settings = write("hdf5", tmp_path)
    with pytest.importorskip("h5py").File(settings["path"], "a") as file:
        file["x"].attrs["scale_factor"] = 0.5
    data = open_one(**settings)
    keep(data)
    data.free_stored_samples()
    assert data.is_in_memory


def test_images_that_are_decoded_are_not_decoded_again(open_one, tmp_path, monkeypatch):
    data, decode, files = open_one(**write("images", tmp_path), normalize="none"), images.decode_image, []
    (array,) = data.train.reader.reader.share.source.decoded_arrays
    array.memory.flags[:] = 0
    monkeypatch.setattr(images, "decode_image", lambda file, *more: files.append(file) or decode(file, *more))
    data.train.read(np.arange(10))
    keep(data)
    data.free_stored_samples()
    assert (len(files), data.decoded_copy.spare_bytes) == (10, 0)
    batches(data)
    assert len(files) == len({*files}) == len(data.train)


@pytest.mark.parametrize(("source", "is_kept"), [("hdf5", True), ("images", False)])
def test_a_nearly_empty_decoded_copy_stays_only_for_chunks(open_one, tmp_path, source, is_kept):
    data = open_one(**write(source, tmp_path), normalize="none")
    for array in data.train.reader.reader.share.source.decoded_arrays:
        array.memory.flags[:] = 0  # as after a resume
    keep(data)
    data.free_stored_samples()
    assert not data.is_in_memory
    assert bool(data.decoded_copy.spare_bytes) == is_kept


@pytest.mark.parametrize("settings", [{}, {"normalize": "none"}, {"normalize_per": "feature"}])
def test_batches_of_a_large_fortran_array_keep_the_layout_that_numpy_gives_them(open_one, tmp_path, settings):
    np.save(tmp_path / "x.npy", np.asfortranarray(X))
    np.save(tmp_path / "y.npy", LABELS)
    data, ids = open_one(source="npy", path=str(tmp_path), workers=2, **settings), np.array([5, 1, 30])
    expected = data.train.reader.reader.read(ids)[0]
    for _ in range(2):
        inputs = data.train.read(ids)[0]
        np.testing.assert_array_equal(inputs, expected)
        assert inputs.strides == expected.strides
        keep(data)
