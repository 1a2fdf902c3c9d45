"""Chunks, compressed arrays and images are decoded once, when they are first needed."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import numpy as np
import pytest

from hpctrain.data import decoded_copy
from hpctrain.data import open as opening
from hpctrain.data.dataset import Preparation
from hpctrain.data.decoded_copy import DecodedCopy, PrivateStorage
from hpctrain.data.loader import Loader
from hpctrain.data.open import open_data
from hpctrain.data.share import Share
from hpctrain.data.sources import decoded_array, images
from hpctrain.data.sources.decoded_array import DecodedArray, piece_of
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform
from hpctrain.errors import DataError
from hpctrain.job.settings import Data
from hpctrain.layout.slabs import WHOLE, DomainPart

h5py = pytest.importorskip("h5py")
X = np.random.default_rng(0).normal(size=(512, 1024)).astype(np.float32)
LABELS = np.arange(len(X)) % 3


@pytest.fixture(autouse=True)
def as_large_data(monkeypatch):
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)


def bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])


def opened(free_bytes=float("inf"), **settings):
    return open_data(Data(**settings), dtype="f4", rank=0, size=1, gather=lambda value: [value], free_bytes=free_bytes)


def two_epochs(data):
    loader = Loader(data.train, batch_size=128, rank=0, size=1, seed=0, shuffle=True, prefetch=0)
    return b"".join(batch.inputs.tobytes() + batch.targets.tobytes() for e in (0, 1) for batch in loader.epoch(e))


def write_hdf5(path, **storage):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=X, **storage)
        file["label"] = LABELS
    return {"source": "hdf5", "path": str(path)}


def counted(values, piece):
    regions = []

    def decode(region):
        regions.append(region)
        return [values[region]]

    return DecodedArray("x", values.shape, values.dtype, piece, decode, is_encrypted=False), regions


def test_only_the_pieces_that_are_needed_are_decoded_and_each_once():
    values = np.arange(10 * 7 * 3, dtype=">i2").reshape(10, 7, 3)
    array, regions = counted(values, (4, 5, 3))
    DecodedCopy([array], PrivateStorage(1e9))
    assert not regions
    for rows, num_pieces in (([], 0), ([9, 8, 9], 2), ([1, 9], 4), ([*range(10)], 6), ([5, 0], 6)):
        np.testing.assert_array_equal(array[np.array(rows, np.int64)], values[rows])
        assert len(regions) == num_pieces


@pytest.mark.parametrize(
    ("chunk", "shape", "piece"),
    [
        ((672, 32), (43_008, 2048), (672, 2048)),
        ((1,), (10**6,), (4096,)),
        ((1024, 10, 10), (1024, 720, 1440), (1024, 10, 810)),  # made for time series: a row touches every chunk
        ((4096, 8), (100, 4), (1000, 4)),
    ],
)
def test_pieces_are_whole_chunks_of_bounded_size(chunk, shape, piece):
    assert piece_of(chunk, shape, np.dtype("f4")) == piece


@pytest.mark.parametrize("storage", [{"chunks": (32, 1024)}, {"chunks": (100, 100), "compression": "lzf"}])
def test_two_epochs_and_the_start_read_a_file_once_and_keep_their_bits(tmp_path, monkeypatch, storage):
    monkeypatch.setattr(decoded_array, "_MOST_PIECE_BYTES", 2**17)
    settings = write_hdf5(tmp_path / "a.h5", **storage)
    plain = opened(**settings, decoded_copy="none")
    expected = two_epochs(plain)
    assert not plain.decoded_copy.spare_bytes
    del plain
    before = bytes_read()
    data = opened(**settings)
    assert two_epochs(data) == expected
    assert bytes_read() - before < 1.1 * os.path.getsize(settings["path"])
    assert data.decoded_copy.spare_bytes > X.nbytes


def test_rows_without_chunks_cost_only_their_bytes(tmp_path):
    source = open_source("hdf5", SourceOptions(write_hdf5(tmp_path / "a.h5")["path"]))
    assert not source.decoded_arrays
    rows, before = np.arange(0, len(X), 20), bytes_read()
    np.testing.assert_array_equal(source.read(rows)[0], X[rows])
    assert bytes_read() - before < 1.1 * X[rows].nbytes


def test_packed_numbers_are_kept_as_stored_also_in_a_virtual_dataset(tmp_path):
    stored = (X[:, :16] * 100).astype(np.int16)
    layout = h5py.VirtualLayout(stored.shape, stored.dtype)
    for start in (0, 256):
        with h5py.File(tmp_path / f"{start}.h5", "w") as file:
            part = file.create_dataset("x", data=stored[start : start + 256], chunks=(50, 8), compression="gzip")
            layout[start : start + 256] = h5py.VirtualSource(part)
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout).attrs["scale_factor"] = 0.5
        file["label"] = LABELS
    source = open_source("hdf5", SourceOptions(str(tmp_path / "all.h5")))
    assert stored.nbytes < DecodedCopy(source.decoded_arrays, PrivateStorage(1e9)).spare_bytes < 2 * stored.nbytes
    rows = np.array([511, 3, 256, 255])
    np.testing.assert_array_equal(source.read(rows)[0], stored[rows] * 0.5)


def test_without_room_the_file_is_read_and_a_note_names_the_other_order(tmp_path):
    settings = write_hdf5(tmp_path / "a.h5", chunks=(32, 1024))
    data = opened(free_bytes=3e6, **settings)
    (note,) = data.report
    assert "no room for a decoded copy of 2.1 MB" in note
    assert 'data.order="chunks"' in note
    assert two_epochs(data) == two_epochs(opened(**settings))


def test_a_note_names_a_file_once(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        for name in "xy":
            file.create_dataset(name, data=np.ones((512, 1024), np.float32), chunks=(32, 1024))
    source = open_source("hdf5", SourceOptions(str(tmp_path / "a.h5")))
    (note,) = DecodedCopy(source.decoded_arrays, PrivateStorage(1000)).notes
    assert note.startswith(f'{tmp_path}/a.h5: "x", "y": no room')


def test_ranks_that_hold_their_samples_make_no_copy(tmp_path):
    settings = write_hdf5(tmp_path / "a.h5", chunks=(32, 1024))
    assert not opened(free_bytes=1e8, partition="range", **settings).decoded_copy.spare_bytes


@pytest.mark.parametrize("setting", ["auto", "none"])
def test_a_compressed_archive_is_read_once(tmp_path, setting):
    np.savez(tmp_path / "plain.npz", x=X, label=LABELS)
    np.savez_compressed(tmp_path / "a.npz", x=X, label=LABELS)
    expected = two_epochs(opened(source="npy", path=str(tmp_path / "plain.npz")))
    before = bytes_read()
    assert two_epochs(opened(source="npy", path=str(tmp_path / "a.npz"), decoded_copy=setting)) == expected
    assert bytes_read() - before < 1.2 * os.path.getsize(tmp_path / "a.npz")


def test_a_damaged_archive_is_refused(tmp_path):
    np.savez_compressed(tmp_path / "a.npz", x=X, label=LABELS)
    content = bytearray((tmp_path / "a.npz").read_bytes())
    content[len(content) // 2] ^= 1
    (tmp_path / "a.npz").write_bytes(content)
    with pytest.raises(DataError, match='array "x" cannot be read'):
        opened(source="npy", path=str(tmp_path / "a.npz"))


def test_each_image_is_decoded_once(tmp_path, monkeypatch):
    pillow = pytest.importorskip("PIL.Image")
    for number in range(10):
        (tmp_path / f"{number % 2}").mkdir(exist_ok=True)
        pixels = np.random.default_rng(number).integers(0, 256, (8, 6, 3), np.uint8)
        pillow.fromarray(pixels).save(tmp_path / f"{number % 2}" / f"{number}.jpg")
    expected = two_epochs(opened(source="images", path=str(tmp_path), decoded_copy="none"))
    files, decode = [], images.decode_image
    monkeypatch.setattr(images, "decode_image", lambda file, *others: files.append(file) or decode(file, *others))
    assert two_epochs(opened(source="images", path=str(tmp_path))) == expected
    assert len(files) == len({*files}) == 10


def test_a_piece_that_cannot_be_decoded_fails_at_every_read():
    def decode(region):
        yield X[:1]
        raise DataError("damaged")

    array = DecodedArray("x", X.shape, X.dtype, (2, 1024), decode, is_encrypted=False)
    DecodedCopy([array], PrivateStorage(1e9))
    for _ in range(2):
        with pytest.raises(DataError, match="damaged"):
            array[np.array([0])]


def test_slow_decoding_shows_its_progress(monkeypatch, capsys):
    for seconds, lines in ((1e3, []), (0.0, [f"hpctrain: x: {percent}% decoded" for percent in (50, 70, 100)])):
        monkeypatch.setattr(decoded_copy, "_PROGRESS_SECONDS", seconds)
        array, _ = counted(X, (128, 1024))
        DecodedCopy([array], PrivateStorage(1e9))
        array[np.arange(len(X))]
        assert capsys.readouterr().err.splitlines() == lines


@pytest.mark.parametrize("domain", [WHOLE, DomainPart(features=range(3, 9))])
def test_a_resumed_run_reads_small_data_as_it_uses_them_and_only_once(tmp_path, monkeypatch, domain):
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 2**28)
    source = open_source("hdf5", SourceOptions(write_hdf5(tmp_path / "a.h5")["path"]))
    share, rows = Share.of(source, "batch", 0, 1, 0), np.arange(len(X))
    prepare = Preparation(Transform((1024,), np.dtype("f4"), divisor=3.0), Targets(np.arange(3), 3, np.dtype("f4")))
    first = opening.prepared_dataset(share, rows, prepare).part(domain)
    inputs, targets = first.read(rows)
    before = bytes_read()
    resumed = opening.prepared_dataset(share, rows, prepare, is_resumed=True).part(domain)
    resumed.reader.keep_in(np.zeros(resumed.reader.num_bytes, np.uint8))
    assert bytes_read() - before < X.nbytes / 100
    for ids in (np.array([7, 300, 7]), rows[::-1], rows):
        np.testing.assert_equal(resumed.read(ids), (inputs[ids], targets[ids]))
    assert bytes_read() - before < 1.1 * X.nbytes


def test_compressed_idx_images_are_decompressed_into_the_copy(tmp_path):
    pixels = (np.arange(300 * 64 * 64) % 251).astype(np.uint8).reshape(300, 1, 64, 64)
    content = b"\0\0\x08\x03" + np.array([300, 64, 64], ">u4").tobytes() + pixels.tobytes()
    path = tmp_path / "images.gz"
    path.write_bytes(gzip.compress(content, 1))
    source = open_source("idx", SourceOptions(str(path), targets="absent"))
    DecodedCopy(source.decoded_arrays, PrivateStorage(1e9))
    np.testing.assert_array_equal(source.read(np.array([299, 0]))[0], pixels[[299, 0]])
    assert source.decoded_arrays[0].memory.flags.all()
    path.write_bytes(gzip.compress(content[:-1], 1))
    with pytest.raises(DataError, match="truncated or damaged"):
        open_source("idx", SourceOptions(str(path), targets="absent"))
