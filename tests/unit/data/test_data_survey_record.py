"""A first start reads the data once, and a resume takes what it found from the run's record."""

import gc
import gzip
import os
import shutil
import tracemalloc
from collections import Counter
from contextlib import ExitStack
from functools import partial, reduce
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from remote_servers import serve
from support import threads_world

from hpctrain import encrypt
from hpctrain.data import open_sources, scan, share, survey_record
from hpctrain.data.fingerprint import differences, differences_in_files
from hpctrain.data.open import open_data
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.sources import csv_content, csv_index
from hpctrain.data.statistics import Moments, merge_all
from hpctrain.data.survey_record import SurveyRecord
from hpctrain.errors import DataError
from hpctrain.job.settings import Data
from hpctrain.layout.rank_group import RankGroup
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import KeySource

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(4000, 512)).astype(np.float32), np.arange(4000) % 3
CASES = {
    "hdf5": ("hdf5", "plain.h5", {}),
    "hdf5 by group": ("hdf5", "plain.h5", {"split": "group", "split_column": "site"}),
    "hdf5 stratified": ("hdf5", "plain.h5", {"split": "stratified"}),
    "chunks": ("hdf5", "chunks.h5", {}),
    "chunks without a copy": ("hdf5", "chunks.h5", {"decoded_copy": "none"}),
    "netcdf": ("hdf5", "fields.nc", {"features": ["x"], "target": "y", "normalize_targets": "standard"}),
    "npy": ("npy", "npy", {}),
    "npz": ("npy", "a.npz", {}),
    "idx": ("idx", "idx", {}),
    "cifar": ("cifar", "cifar", {}),
    "images": ("images", "images", {}),
    "text": ("text", "a.txt", {}),
    "remote": ("npy", "a.npz", {}),
    "encrypted": ("npy", "npy", {}),
    "csv": ("csv", "a.csv", {"categories": ["site"], "missing": "drop"}),
    "hdf5 by chunks": ("hdf5", "chunks.h5", {"order": "chunks"}),
    "parquet by chunks": ("parquet", "wide.parquet", {"order": "chunks"}),
    "parquet": ("parquet", "a.parquet", {"categories": ["site"], "missing": "impute"}),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("data")
    for name in ("npy", "idx", "cifar", "images/0", "images/1"):
        (root / name).mkdir(parents=True)
    np.savez(root / "a.npz", x=X, y=Y)
    np.save(root / "npy/x.npy", X)
    np.save(root / "npy/y.npy", Y)
    with h5py.File(root / "plain.h5", "w") as file:
        file["x"], file["y"], file["site"] = X, Y, np.arange(len(Y)) // 100
    with h5py.File(root / "chunks.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=(700, 512), compression="lzf")
        file["y"] = Y
    with h5py.File(root / "fields.nc", "w") as file:
        file["time"] = np.arange(len(X))
        file["time"].make_scale("time")
        for name, values in {"x": X[:, :384], "y": X[:, 384:]}.items():
            file[name] = values.reshape(len(X), 8, -1)
            file[name].dims[0].attach_scale(file["time"])
    pixels = RANDOM.integers(0, 10, (600, 3073), np.uint8)
    (root / "cifar/data_batch_1.bin").write_bytes(pixels.tobytes())
    (root / "idx/train-images").write_bytes(np.array([0x802, 600, 3073], ">u4").tobytes() + pixels.tobytes())
    (root / "idx/train-labels").write_bytes(np.array([0x801, 600], ">u4").tobytes() + pixels[:, 0].tobytes())
    for number in range(300):
        image = Image.fromarray(RANDOM.integers(0, 256, (64, 64, 3), np.uint8))
        image.save(root / f"images/{number % 2}/{number}.bmp")
    (root / "a.txt").write_bytes(RANDOM.integers(97, 123, 2**22, np.uint8).tobytes())
    table = pd.DataFrame(X[:, :16], columns=[*"abcdefghijklmnop"]).assign(site=np.array([*"uvw"])[Y], label=Y)
    table.loc[::50, "a"] = np.nan
    table.to_csv(root / "a.csv", index=False, na_rep="NA")
    table.to_parquet(root / "a.parquet")
    wide = pa.table({"x": pa.FixedSizeListArray.from_arrays(X.ravel(), X.shape[1]), "label": Y})
    pq.write_table(wide, root / "wide.parquet", row_group_size=2000, use_dictionary=False)
    return root


@pytest.fixture
def reads(monkeypatch):
    """Counts the rows that are read, because the kernel does not count the bytes of mapped files."""
    counts, open_together = Counter(), open_sources.open_together

    def counted(name, read, rows, *more):
        counts[name] += len(rows)
        return read(rows, *more)

    def counting(*arguments):
        source = open_together(*arguments)
        for name in ("read", "read_targets", "read_words", "read_column"):
            if hasattr(source, name):
                setattr(source, name, partial(counted, name, getattr(source, name)))
        return source

    monkeypatch.setattr(open_sources, "open_together", counting)
    return counts


def bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])


def start(settings, earlier=None, content=None, staged=()):
    """The data and the record of a first start, or of one that resumes an earlier one."""
    saved = None
    if earlier:
        saved = SavedPreparation(earlier[0].preparation, earlier[0].fingerprint, is_resumed=True)
        content = earlier[1].content() if content is None else content
    record = SurveyRecord(content or b"", Path("survey.json.gz"), staged)
    with record.in_use():
        data = open_data(settings, dtype="float32", rank=0, size=1, gather=lambda value: [value], saved=saved)
    return data, record


def assert_same(data, other):
    for name in ("summary", "report", "fingerprint", "test_fingerprint"):
        assert getattr(data, name) == getattr(other, name)
    np.testing.assert_equal(data.preparation, other.preparation)
    np.testing.assert_equal(
        data.class_counts and vars(data.class_counts), other.class_counts and vars(other.class_counts)
    )
    for side in ("train", "test"):
        ids = np.array([0, 1, len(getattr(data, side)) - 1])
        np.testing.assert_equal(getattr(data, side).read(ids), getattr(other, side).read(ids))


@pytest.mark.parametrize("case", CASES)
def test_a_first_start_reads_once_and_a_resume_at_most_a_hundredth(folder, reads, case, tmp_path, monkeypatch):
    source, name, more = CASES[case]
    path = folder / name
    size = sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    counter = bytes_read
    headers = (
        2**18 if case in ("remote", "encrypted", "parquet", "parquet by chunks") else 0
    )  # each small read fetches at least 16 KiB
    if case == "chunks without a copy":
        monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)
    monkeypatch.setattr(share, "CHUNK_BYTES", 2**21)
    with ExitStack() as stack:
        if case == "remote":
            url, server = stack.enter_context(serve("http", folder))
            path, counter = f"{url}/{name}", lambda: server.num_bytes
        if case == "encrypted":
            monkeypatch.setenv("HPCTRAIN_KEY", "0" * 64)
            assert encrypt.main([str(path), str(tmp_path / "secret")]) == 0
            path = tmp_path / "secret"
            stack.enter_context(Keyring(KeySource(text="0" * 64)).in_use())
        settings = Data(source=source, path=str(path), **more)
        start(settings)  # imports are read too
        gc.collect()  # HDF5 shares the cache of a file that is still open

        reads.clear()
        before = counter()
        first = start(settings)
        first_bytes, first_rows = counter() - before, reads["read"]
        reads.clear()
        before = counter()
        resumed, record = start(settings, first)
        resumed_bytes, resumed_rows = counter() - before, Counter(reads)

        num_rows = len(resumed.train) + len(resumed.test)
        if case in ("csv", "parquet"):  # they are held in memory
            assert resumed_rows == {"read": len(X), "read_words": len(X)}
            assert resumed_bytes < 1.01 * size + headers
        else:
            assert first_rows <= 1.02 * num_rows or case == "chunks"  # these are prepared from their decoded copy
            assert first_bytes < 1.1 * size
            assert not resumed_rows.total()
            assert resumed_bytes < 0.01 * size + headers
        assert_same(resumed, first[0])
    assert gzip.decompress(record.content()) == gzip.decompress(first[1].content())
    assert not first[1].notes()
    assert "checked are only names, sizes" in record.notes()[0]


@pytest.mark.parametrize("name", ["", "b.csv"])
def test_a_resume_does_not_index_a_csv_file_again(folder, tmp_path, monkeypatch, name):
    for copy in ("a.csv", "b.csv"):
        shutil.copy(folder / "a.csv", tmp_path / copy)
    settings = Data(source="csv", path=str(tmp_path / name), **CASES["csv"][2])
    first = start(settings)
    with monkeypatch.context() as patch:
        patch.setattr(csv_content, "_first_invalid", lambda *_: pytest.fail("the encoding is checked"))
        patch.setattr(csv_index.CsvIndex, "_find_blocks", lambda *_: pytest.fail("the records are searched"))
        assert_same(start(settings, first)[0], first[0])
    with open(tmp_path / "b.csv", "a") as file:
        file.write("1," * 16 + "u,0\n")
    longer, _ = start(settings, first)
    assert len(longer.train) + len(longer.test) == len(first[0].train) + len(first[0].test) + 1


@pytest.fixture
def small(tmp_path):
    (tmp_path / "data").mkdir()
    np.save(tmp_path / "data/x.npy", X[:300])
    np.save(tmp_path / "data/y.npy", Y[:300])
    return Data(source="npy", path=str(tmp_path / "data"), test_fraction=0.01)


def edit(path, position=9000):
    with open(path, "r+b") as file:
        file.seek(position)
        file.write(np.float32(1000).tobytes())


@pytest.mark.parametrize("keeps_times", [False, True])
def test_one_edited_value_is_noticed(small, keeps_times):
    first, path = start(small), Path(small.path, "x.npy")
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # the clock of files has coarse ticks
        edit(path)
    if keeps_times:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    changed = start(small, first)
    assert differences(first[0].fingerprint, changed[0].fingerprint) == ["mean and deviation"]
    assert not changed[1].notes()
    assert start(small, changed)[0].fingerprint == changed[0].fingerprint


def test_a_moved_or_copied_folder_keeps_its_record_unless_its_bytes_differ(small, tmp_path):
    first = start(small)
    copy = small.model_copy(update={"path": shutil.copytree(small.path, str(tmp_path / "copy"))})
    moved = small.model_copy(update={"path": shutil.move(small.path, str(tmp_path / "moved"))})
    for settings in (copy, moved):
        data, record = start(settings, first)
        assert record.notes()
        assert data.summary.startswith(settings.path)
    np.save(tmp_path / "copy/x.npy", -X[:300])
    shutil.copystat(tmp_path / "moved/x.npy", tmp_path / "copy/x.npy")
    assert differences(first[0].fingerprint, start(copy, first)[0].fingerprint)


def test_a_file_that_is_replaced_by_one_with_its_size_and_time_is_noticed(small):
    first, path = start(small), Path(small.path, "x.npy")
    other = Path(shutil.copy(path, path.with_name("other")))
    edit(other)
    shutil.copystat(path, other)
    other.replace(path)
    assert differences(first[0].fingerprint, start(small, first)[0].fingerprint)


def test_data_with_an_edited_test_file_do_not_count_as_unchanged(folder, tmp_path):
    test_path = Path(shutil.copy(folder / "a.csv", tmp_path))
    settings = Data(source="csv", path=str(folder / "a.csv"), test_path=str(test_path), **CASES["csv"][2])
    first = start(settings)
    assert start(settings, first)[1].notes()[0].startswith("the data count as unchanged")
    test_path.write_text(test_path.read_text().replace("v,1", "v,2", 1))
    data, record = start(settings, first)
    assert not record.notes()
    assert not differences(first[0].fingerprint, data.fingerprint)
    assert differences_in_files(first[0].fingerprint, data.fingerprint) == ["some targets in the test files"]


def test_a_touched_file_and_other_settings_are_surveyed_once(small):
    first = start(small)
    assert start(small.model_copy(update={"prefetch": 7, "changed": "accept"}), first)[1].notes()
    assert not start(small.model_copy(update={"missing": "drop"}), first)[1].notes()
    os.utime(Path(small.path, "y.npy"), (1, 1))
    second = start(small, first)
    assert not second[1].notes()
    assert_same(second[0], first[0])
    assert start(small, second)[1].notes()


def test_a_staged_copy_is_known_by_its_name(small, tmp_path):
    def staged(name, earlier=None):
        shutil.rmtree(tmp_path / name, ignore_errors=True)
        path = shutil.copytree(small.path, tmp_path / name / "data", copy_function=shutil.copyfile)
        return start(small.model_copy(update={"path": str(path)}), earlier, staged=[tmp_path / name])

    first = staged("data-1")
    assert staged("data-1", first)[1].notes()
    assert not staged("data-2", first)[1].notes()


@pytest.mark.parametrize("kind", ["virtual", "linked"])
def test_the_files_behind_a_dataset_count(tmp_path, kind):
    with h5py.File(tmp_path / "part.h5", "w") as file:
        file["x"] = X[:300]
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file["y"] = Y[:300]
        if kind == "linked":
            file["x"] = h5py.ExternalLink("part.h5", "x")
        else:
            layout = h5py.VirtualLayout((300, 512), np.float32)
            layout[:] = h5py.VirtualSource("part.h5", "x", (300, 512))
            file.create_virtual_dataset("x", layout)
    settings = Data(source="hdf5", path=str(tmp_path / "all.h5"))
    first = start(settings)
    assert start(settings, first)[1].notes()
    os.utime(tmp_path / "part.h5", (1, 1))
    assert not start(settings, first)[1].notes()


def test_a_damaged_or_newer_record_costs_only_a_survey(small, monkeypatch):
    first = start(small)
    content = first[1].content()
    text = gzip.decompress(content)
    others = [text.replace(b'"format": 1', b'"format": 2'), text.replace(b'"Transform"', b'"eval"'), b"[]"]
    for damaged in (b"", content[:-9], content[:99] + b"?" + content[100:], *map(gzip.compress, others)):
        assert_same(start(small, first, damaged)[0], first[0])
    monkeypatch.setattr(survey_record, "MOST_BYTES", 4000)
    bounded = start(small)
    assert len(gzip.decompress(bounded[1].content())) < 5000
    assert_same(start(small, bounded)[0], first[0])


def test_a_small_record_is_read_in_little_memory(small):
    contents = b"", start(small)[1].content()
    tracemalloc.start()
    try:
        for content in contents:
            SurveyRecord(content)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2**20


@pytest.mark.parametrize("units", ["none", "standard"])
def test_a_resume_does_not_search_for_masks(tmp_path, reads, units):
    for name in "xy":
        np.save(tmp_path / name, np.where(np.eye(16, 32), np.nan, X[:200].reshape(200, 16, 32)))
    settings = Data(source="npy", path=str(tmp_path), missing="impute", normalize_targets=units)
    first = start(settings)
    reads.clear()
    data, _ = start(settings, first)
    assert not reads.total()
    assert_same(data, first[0])


def test_a_record_of_format_1_is_read(tmp_path, reads):
    values = (np.arange(20_000 * 4).reshape(-1, 4) * 7919 % 1009).astype(np.float32)
    values[::1000, 1] = np.nan
    for name, array in {"x": values, "y": np.arange(20_000) % 3}.items():
        np.save(tmp_path / name, array)
        os.utime(tmp_path / f"{name}.npy", (1e9, 1e9))
    settings = Data(source="npy", path=str(tmp_path), missing="drop", split="stratified")
    first = start(settings)
    reads.clear()
    data, _ = start(settings, first, Path(__file__).with_name("survey_format_1.json.gz").read_bytes())
    assert not reads.total()
    assert (data.report, data.test_fingerprint) == (first[0].report, first[0].test_fingerprint)
    assert not differences(first[0].fingerprint, data.fingerprint)


def open_on_mesh(settings, num_replicas, replica_size):
    def work(comm):
        number, place = divmod(comm.rank, replica_size)
        readers, replica, world = (
            RankGroup(group.rank, group.size, group.gather_objects)
            for group in (comm.split(place, number), comm.split(number, place), comm)
        )
        ranks = {"rank": readers.rank, "size": readers.size, "gather": readers.gather}
        try:
            return open_data(settings, dtype="float64", world=world, replica=replica, **ranks)
        except DataError as error:
            return str(error)

    return threads_world.run(num_replicas * replica_size, work)


@pytest.mark.parametrize(("num_replicas", "replica_size"), [(1, 1), (1, 3), (2, 2)])
@pytest.mark.parametrize("missing", ["refuse", "drop", "impute"])
def test_all_ranks_divide_the_pass_without_changing_a_bit(
    tmp_path, monkeypatch, reads, num_replicas, replica_size, missing
):
    monkeypatch.setattr(share, "CHUNK_BYTES", 37 * 8 * 6)
    monkeypatch.setattr(scan, "_ROUND_BYTES", 5 * 32 * 8)
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)
    values, rows = RANDOM.normal(1e6, 1, (1000, 6)), np.arange(1000)
    if missing != "refuse":
        values[::97, 2] = np.nan
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["y"] = values, rows.astype(float)
    opened = open_on_mesh(Data(source="hdf5", path=str(tmp_path / "a.h5"), missing=missing), num_replicas, replica_size)
    if missing != "drop":  # else the split depends on the survey, and a second pass measures
        assert reads["read"] == 1000

    train_rows = opened[0].train.read(np.arange(len(opened[0].train)))[1][:, 0].astype(int)
    of_ranks = []
    for local_rows in np.array_split(rows, num_replicas):
        local_rows = np.intersect1d(local_rows, train_rows)
        chunks = (values[local_rows[start : start + 37]] for start in range(0, len(local_rows), 37))
        of_ranks.append(merge_all(map(Moments.of, chunks), (6,)))
    expected = reduce(Moments.merge, of_ranks[1:], merge_all(of_ranks[:1], (6,))).counting(len(train_rows))
    for data in opened:
        np.testing.assert_array_equal(data.preparation["shift"], expected.mean)
        np.testing.assert_array_equal(data.preparation["divisor"], expected.deviation)


def test_an_error_in_the_part_of_one_rank_reaches_all(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(share, "CHUNK_BYTES", 2**20)
    shutil.copytree(folder / "images", tmp_path / "images")
    (tmp_path / "images/1/99.bmp").write_bytes(b"no image")
    messages = open_on_mesh(Data(source="images", path=str(tmp_path / "images"), test_fraction=0), 2, 2)
    assert len({*messages}) == 1
    assert "99.bmp cannot be read" in messages[0]


def test_small_data_are_read_by_rows_and_then_at_once(folder, reads):
    data, _ = start(
        Data(source="hdf5", path=str(folder / "plain.h5"), test_fraction=0, normalize="none", features=["x"])
    )
    reads.clear()
    for ids, num_read in ((np.arange(401), 401), (np.array([3, 7]), 401), (np.array([900]), len(X))):
        np.testing.assert_array_equal(data.train.read(ids)[0], X[ids])
        assert reads["read"] == num_read


def test_the_footer_of_a_parquet_file_is_not_read_for_each_row_group(tmp_path):
    path = tmp_path / "groups.parquet"
    pd.DataFrame(X[:, :32]).add_prefix("x").assign(label=Y).to_parquet(path, row_group_size=200)
    settings = Data(source="parquet", path=str(path))
    start(settings)  # imports
    before = bytes_read()
    start(settings)
    assert bytes_read() - before < 1.3 * path.stat().st_size
