"""`data.order="chunks"`: the order itself, and how the files are read in it."""

import tracemalloc
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from remote_servers import serve

from hpctrain import encrypt
from hpctrain.data.chunk_buffer import ChunkBuffer
from hpctrain.data.decoded_copy import PrivateStorage
from hpctrain.data.lanes import ChunkOrder, Lanes
from hpctrain.data.loader import Loader
from hpctrain.data.open import open_data
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.job.check import check
from hpctrain.job.settings import Data, Job
from hpctrain.layout.blocks import blocks
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import KeySource

X = np.random.default_rng(0).random((600, 4), np.float32)
X[[3, 250, 599], 1] = np.nan
Y = np.arange(600) // 150
ALL = {"normalize": "none", "test_fraction": 0.0}


def loader_of(samples, batch_size, rank=0, size=1, **more):
    return Loader(samples, batch_size=batch_size, rank=rank, size=size, seed=1, shuffle=True, prefetch=0, **more)


def write_hdf5(path, x, y, **storage):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=x, **storage)
        file["label"] = y
    return {"source": "hdf5", "path": str(path)}


def write_parquet(path, x, y, rows, /, **columns):
    table = pa.table({**{f"x{number}": column for number, column in enumerate(x.T)}, "label": y, **columns})
    pq.write_table(table, path, row_group_size=rows, use_dictionary=False)
    return {"source": "parquet", "path": str(path)}


def write_virtual(folder, x, y, cuts):
    layout = h5py.VirtualLayout(x.shape, x.dtype)
    for start, stop in zip([0, *cuts], [*cuts, len(x)], strict=True):
        write_hdf5(folder / f"{start}.h5", x[start:stop], y[start:stop], chunks=(40, 2), compression="gzip")
        layout[start:stop] = h5py.VirtualSource(f"{start}.h5", "x", (stop - start, x.shape[1]))
    with h5py.File(folder / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
        file["label"] = y
    return {"source": "hdf5", "path": str(folder / "all.h5")}


def write_folder(folder):
    for start, stop, rows in ((0, 7, 7), (7, 7, 1), (7, 400, 90), (400, 600, 13)):
        write_parquet(folder / f"{stop + rows:04}.parquet", X[start:stop], Y[start:stop], rows)
    return {"source": "parquet", "path": str(folder)}


def write_npz(folder):
    np.savez(folder / "a.npz", x=X, y=Y)
    return {"source": "npy", "path": str(folder / "a.npz")}


def write_words(folder):
    labels = pa.array(Y, mask=np.arange(600) == 77)  # only this row group has its labels as words
    settings = write_parquet(folder / "a.parquet", X, labels, 50, kind=np.array([*"abc"])[np.arange(600) % 3])
    return {**settings, "categories": ["kind"]}


FILES = {
    "tall": lambda folder: write_hdf5(folder / "a.h5", X, Y, chunks=(170, 1), compression="gzip"),
    "contiguous": lambda folder: write_hdf5(folder / "a.h5", X, Y),
    "virtual": lambda folder: write_virtual(folder, X, Y, [90, 333]),
    "one group": lambda folder: write_parquet(folder / "a.parquet", X, Y, 600),
    "folder": write_folder,
    "words": write_words,
    "npz": write_npz,
}


def bytes_read():
    path = Path("/proc/self/io")
    return int(path.read_text().split()[1])


def test_every_sample_comes_once_and_one_process_reads_each_chunk_about_once():
    random = np.random.default_rng(0)
    for num_chunks, batch_size, most_chunks in product((1, 3, 40, 150), (1, 7, 64, 5000), (1, 5, 30, 10**6)):
        bounds = np.cumsum([0, *random.integers(1, 6 if batch_size == 1 else 40, num_chunks)])
        lanes = Lanes(bounds, batch_size, most_chunks)
        ids, of_lanes = ChunkOrder(lanes, 3, 2).at(np.arange(bounds[-1]))
        assert sorted(ids) == [*range(bounds[-1])]
        assert min(len(lanes), num_chunks) <= most_chunks

        reads = []
        buffer = ChunkBuffer(lambda chunk, reads=reads: reads.extend(chunk[:1]) or (chunk,), lanes, batch_size)
        for start in range(0, len(ids), batch_size):
            batch = slice(start, start + batch_size)
            assert buffer.read(ids[batch], of_lanes[batch])[0].tolist() == ids[batch].tolist()
        assert len(reads) <= num_chunks + len(lanes)


@pytest.mark.parametrize(("num_chunks", "batch_size", "most_chunks"), [(64, 64, 999), (70, 16, 999), (200, 100, 24)])
def test_ranks_share_only_the_chunks_at_their_borders(num_chunks, batch_size, most_chunks):
    lanes = Lanes(np.arange(num_chunks + 1) * 101, batch_size, most_chunks)
    positions = np.arange(num_chunks * 101)
    batches = np.split(positions, positions[batch_size::batch_size])
    order, reads = ChunkOrder(lanes, 0, 0), []
    for rank in range(4):
        buffer = ChunkBuffer(lambda chunk: reads.extend(chunk[:1]) or (chunk,), lanes, batch_size // 4)
        for batch in batches:
            buffer.read(*order.at(batch[blocks(len(batch), 4)[rank]]))
    assert len(reads) <= 1.2 * num_chunks


def test_the_order_is_that_of_stored_runs_and_differs_by_seed_and_epoch():
    lanes = Lanes(np.array([0, 3, 4, 9, 11, 16]), 4, 3)
    orders = [ChunkOrder(lanes, *key).at(np.arange(16))[0].tolist() for key in ((0, 0), (0, 1), (1, 0))]
    assert (orders[0], lanes.checksum) == ([0, 1, 14, 11, 2, 9, 15, 13, 10, 4, 12, 3, 7, 5, 8, 6], 1466821809)
    assert orders[0] != orders[1] != orders[2] != orders[0]


@pytest.mark.parametrize(("batch_size", "most_chunks"), [(64, 1000), (4, 1000), (256, 32)])
def test_sorted_classes_are_mixed_at_all_times(batch_size, most_chunks):
    """The numbers of 10 classes in a batch, or in 64 samples, vary no more than in a full shuffle."""
    window = max(batch_size, 64)
    lanes = Lanes(np.arange(401) * 128, batch_size, most_chunks)
    for seed in range(3):
        classes = ChunkOrder(lanes, seed, 0).at(np.arange(51_200))[0] // 5120
        counts = (classes.reshape(-1, window, 1) == np.arange(10)).sum(axis=1)
        assert counts.min() > 0
        assert counts.std() < 1.2 * np.sqrt(window * 0.1 * 0.9)


@pytest.mark.parametrize(
    ("name", "shuffle_bytes"),
    [
        pytest.param(
            name, size, marks=() if name in ("tall", "virtual", "words") and size < 2**30 else pytest.mark.slow
        )
        for name, size in product(FILES, (6000, 2**30))
    ],
)
def test_batches_have_the_samples_of_the_usual_order_on_any_ranks(
    name, shuffle_bytes, tmp_path, open_ranks, everything
):
    settings = {**FILES[name](tmp_path), "missing": "drop", "split": "stratified" if name == "tall" else "random"}
    usual = open_ranks(1, **settings)
    (alone,), three = (open_ranks(size, **settings, order="chunks", shuffle_bytes=shuffle_bytes) for size in (1, 3))
    assert three[0].report == usual[0].report
    for part in ("test", "test", "train"):
        expected = everything(usual, part)
        for found, wanted in zip(everything(three, part), expected, strict=True):
            np.testing.assert_allclose(found, wanted, atol=1e-12)

    whole = [*loader_of(alone.train, 22).epoch(1)]
    assert sorted(np.concatenate([batch.ids for batch in whole])) == [*range(len(alone.train))]
    resumed = [loader_of(data.train, 22, rank, 3).epoch(1, 5) for rank, data in enumerate(three)]
    for batch, *parts in zip(whole[5:], *resumed, strict=True):
        assert [len(part) for part in parts] == [len(part) for part in np.array_split(batch.ids, 3)]
        assert np.concatenate([part.ids for part in parts]).tolist() == batch.ids.tolist()
        np.testing.assert_allclose(np.concatenate([part.inputs for part in parts]), expected[1][batch.ids], atol=1e-12)
        assert np.concatenate([part.targets for part in parts]).tolist() == expected[2][batch.ids].tolist()


def test_chunks_begin_anew_in_each_file_of_a_virtual_dataset(tmp_path, open_one):
    data = open_one(**write_virtual(tmp_path, X[4:204], Y[4:204], [90]), **ALL, order="chunks")
    assert data.train.chunks.bounds.tolist() == [0, 40, 80, 90, 130, 170, 200]


def test_marks_are_counted_once(tmp_path, open_ranks):
    x = np.where(np.isnan(X), -999, X)
    settings = {**write_parquet(tmp_path / "a.parquet", x, Y, 100), "missing": "impute", "missing_marks": ["-999", "3"]}
    assert open_ranks(2, **settings, order="chunks")[0].report == open_ranks(2, **settings)[0].report


@pytest.mark.parametrize("place", ["local", pytest.param("http", marks=pytest.mark.slow), "encrypted"])
@pytest.mark.parametrize("source", ["hdf5", "parquet"])
def test_an_epoch_reads_the_file_once_and_evaluations_only_once_in_all(source, place, tmp_path, monkeypatch):
    x, y = np.random.default_rng(0).random((8192, 128), np.float32), np.arange(8192) % 2
    (folder := tmp_path / "plain").mkdir()
    if source == "hdf5":
        settings = write_hdf5(folder / "a.h5", x, y, chunks=(1024, 128), fletcher32=True)
    else:
        settings = write_parquet(
            folder / "a.parquet", x[:, :0], y, 1024, x=pa.FixedSizeListArray.from_arrays(x.flat[:], 128)
        )
    file, count = Path(settings["path"]), bytes_read
    with ExitStack() as stack:
        if place == "http":
            url, server = stack.enter_context(serve("http", folder))
            settings["path"], count = f"{url}/{file.name}", lambda: server.num_bytes
        elif place == "encrypted":
            monkeypatch.setenv("HPCTRAIN_KEY", "0" * 64)
            assert encrypt.main([str(folder), str(tmp_path / "secret")]) == 0
            stack.enter_context(Keyring(KeySource(text="0" * 64)).in_use())
            settings["path"] = str(tmp_path / "secret" / file.name)
        chosen = Data(**settings, order="chunks", normalize="none")
        data = open_data(chosen, dtype="float32", rank=0, size=1, gather=lambda value: [value])

        def times_read(batches):
            before = count()
            assert sum(map(len, batches))
            return (count() - before) / file.stat().st_size

        assert times_read(loader_of(data.train, 256).epoch(0)) <= 1.2
        assert times_read(loader_of(data.test, 256).evaluation(256)) <= 1.2
        assert times_read(loader_of(data.test, 256).evaluation(256)) < 0.01


@pytest.mark.parametrize("rows", [pytest.param(1000, marks=pytest.mark.slow), 40_000])
def test_parquet_is_not_held_in_memory(rows, tmp_path, open_one):
    x = np.random.default_rng(0).random((40_000, 16), np.float32)
    settings = write_parquet(tmp_path / "a.parquet", x, np.arange(40_000) % 2, rows)
    data = open_one("float32", **settings, **ALL, order="chunks", shuffle_bytes=x.nbytes // 4)
    assert data.train.reader.reader.share.loaded is None
    tracemalloc.start()
    try:
        assert sum(map(len, loader_of(data.train, 64).epoch(0))) == 40_000
        assert tracemalloc.get_traced_memory()[1] < x.nbytes / 2
    finally:
        tracemalloc.stop()


def test_a_small_buffer_is_noted(tmp_path, open_one):
    settings = {**FILES["one group"](tmp_path), "missing": "drop", "order": "chunks"}
    chunks = open_one(**settings).train.chunks
    assert not chunks.notes(4)
    assert not chunks.notes(1, "BatchNorm")
    assert "with which BatchNorm learns much less" in chunks.notes(4, "BatchNorm")[0]
    assert "up to 5 times" in chunks.notes(5)[0]
    (note,) = open_one(**settings, shuffle_bytes=6000).train.chunks.notes(1)
    assert "holds only 8 chunks" in note
    assert "up to 17 times" in note


@pytest.mark.parametrize(
    ("height", "more", "is_noted"),
    [(64, {}, True), (2, {}, False), (64, {"decoded_copy": "auto"}, False), (64, {"order": "chunks"}, False)],
)
def test_a_job_that_rereads_names_the_setting(height, more, is_noted, tmp_path, monkeypatch):
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)
    x = np.zeros((1100, 2048), np.float32)  # more than HDF5's cache
    settings = write_hdf5(tmp_path / "a.h5", x, np.arange(1100) % 2, chunks=(height, 2048), fletcher32=True)
    chosen = Data(**{**settings, **ALL, "decoded_copy": "none", **more})
    alone = {"rank": 0, "size": 1, "gather": lambda value: [value], "storage": PrivateStorage(2**30)}
    notes = [note for note in open_data(chosen, dtype="float32", **alone).report if 'data.order="chunks"' in note]
    assert ["64 times" in note for note in notes] == [True] * is_noted


def test_streamed_parquet_gives_distant_rows_of_one_group(tmp_path, monkeypatch):
    monkeypatch.setattr("hpctrain.data.sources.parquet._VALUES_FOR_TRAINING", 100)
    path = FILES["one group"](tmp_path)["path"]
    source, rows = open_source("parquet", SourceOptions(path, is_streamed=True)), np.array([1, 2, 30, 300, 301, 599])
    for some in (rows, rows[:3], rows[3:]):
        np.testing.assert_equal(source.read(some), (X[some], Y[some]))
        np.testing.assert_equal(source.read_targets(some), Y[some])


@pytest.mark.parametrize(
    ("data", "more", "words"),
    [
        ({"source": "digits"}, {}, 'data.source is "digits"'),
        ({"shuffle": False}, {}, "data.shuffle is false"),
        ({"partition": "range"}, {}, "omit data.partition=range"),
        ({}, {"task": {"factory": "a:b"}}, "a task reads its own data"),
        ({}, {"privacy": {"noise": 1.0}}, "independently of its chunk"),
    ],
)
def test_what_cannot_be_read_in_chunks_is_refused(data, more, words):
    job = Job.model_validate({"data": {"source": "hdf5", "path": __file__, "order": "chunks", **data}, **more})
    assert any(words in problem.text and "data.order" in problem.text for problem in check(job))
