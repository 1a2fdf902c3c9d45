"""Data at URLs: as on this machine, in few bytes, and without a word of credentials."""

from __future__ import annotations

import gzip
import itertools
import json
import logging
import shutil
import struct
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from remote_servers import serve
from support.s3 import moto_s3

from hpctrain.data.share import Share, read_rows
from hpctrain.data.sources.files import FileList
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.retries import Retries
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError, EnvironmentProblem, StoreUnavailableError

fsspec = pytest.importorskip("fsspec")
for package in ("aiohttp", "requests"):  # for HTTP and WebHDFS
    pytest.importorskip(package)
pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
h5py = pytest.importorskip("h5py")
Image = pytest.importorskip("PIL.Image")
Open = Callable[..., Any]

SAMPLES = 40
X = np.random.default_rng(0).normal(size=(SAMPLES, 3)).astype(np.float32)
Y = np.arange(SAMPLES) % 3
KINDS = {
    "csv": "t.csv", "gz": "t.csv.gz", "parquet": "t.parquet", "folder": "spark", "npy": "pair/x.npy", "npz": "a.npz",
    "compressed": "c.npz", "hdf5": "t.h5", "images": "images", "text": "text", "file": "text/a.txt",
    "idx": "mnist", "idx_file": "mnist/train-images", "cifar": "data_batch_1.bin",
}  # fmt: skip
SOURCES = {"gz": "csv", "folder": "parquet", "npz": "npy", "compressed": "npy", "file": "text", "idx_file": "idx"}

NEED_FOLDERS = ("folder", "npy", "images", "text", "idx")  # which HTTP has not


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same samples in every format."""
    root = tmp_path_factory.mktemp("files")
    rows = [",".join([*map(str, x), str(y)]) for x, y in zip(X.tolist(), Y, strict=True)]
    (root / "t.csv").write_text("\n".join(["a,b,c,label", *rows]))
    (root / "t.csv.gz").write_bytes(gzip.compress((root / "t.csv").read_bytes()))
    table = pa.table({"a": X[:, 0], "b": X[:, 1], "c": X[:, 2], "label": Y})
    pq.write_table(table, root / "t.parquet", row_group_size=7)
    for region, start in [("north", 0), ("south", 20)]:
        folder = root / "spark" / "year=2024" / f"region={region}"
        folder.mkdir(parents=True)
        pq.write_table(table[start : start + 20], folder / "part-0.parquet", row_group_size=6)
    (root / "spark" / "_SUCCESS").touch()
    (root / "pair").mkdir()
    np.save(root / "pair" / "x.npy", X)
    np.save(root / "pair" / "y.npy", Y)
    np.savez(root / "a.npz", x=X, y=Y)
    np.savez_compressed(root / "c.npz", x=X, y=Y)
    with h5py.File(root / "t.h5", "w") as file:
        file["x"], file["y"] = X, Y
    for label in ("cat", "dog"):
        (root / "images" / label).mkdir(parents=True)
        for number in range(3):
            pixels = np.random.default_rng(number).integers(0, 255, (4, 5), np.uint8)
            Image.fromarray(pixels).save(root / "images" / label / f"{number}.png")
    (root / "mnist").mkdir()
    pixels = np.random.default_rng(5).integers(0, 255, (SAMPLES, 3, 4), np.uint8)
    for role, part in {"train": slice(30), "t10k": slice(30, SAMPLES)}.items():
        for name, array in {"images": pixels[part], "labels": Y[part].astype(np.uint8)}.items():
            header = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
            (root / "mnist" / f"{role}-{name}").write_bytes(header + array.tobytes())
    records = np.random.default_rng(6).integers(0, 10, (5, 3073), np.uint8)
    (root / "data_batch_1.bin").write_bytes(records.tobytes())
    (root / "text").mkdir()
    for name in ("a.txt", "b.txt"):
        (root / "text" / name).write_bytes(np.random.default_rng(len(name)).bytes(1000))
    return root


@pytest.fixture(scope="module")
def urls(files: Path) -> Iterator[dict[str, str]]:
    """The URL of a file or folder in `files` by kind, `{}` standing for its name."""
    memory = fsspec.filesystem("memory")
    memory.put(str(files), "/bucket", recursive=True)
    memory.pipe("/all.zip", Path(shutil.make_archive(str(files.parent / "all"), "zip", files)).read_bytes())
    with serve("http", files) as (http, _), serve("webhdfs", files) as (webhdfs, _):
        yield {
            "memory": "memory://bucket/{}",
            "zip": f"zip://{{}}::{files.parent}/all.zip",
            "chained": "zip://{}::memory://all.zip",
            "file": f"file://{files}/{{}}",
            "http": f"{http}/{{}}",
            "webhdfs": f"{webhdfs}/{{}}",
        }
    memory.rm("/", recursive=True)


@pytest.mark.parametrize(
    ("where", "kind"),
    [(where, kind) for where in ("memory", "chained", "webhdfs") for kind in KINDS]
    + [("http", kind) for kind in KINDS if kind not in NEED_FOLDERS],
)
def test_every_format_is_read_as_on_this_machine(files: Path, urls: dict[str, str], where: str, kind: str) -> None:
    source = SOURCES.get(kind, kind)
    here = open_source(source, SourceOptions(str(files / KINDS[kind]), context=9))
    there = open_source(source, SourceOptions(urls[where].format(KINDS[kind]), context=9))
    assert (len(there), there.input_shape, there.units) == (len(here), here.input_shape, here.units)
    ascending = np.arange(0, len(here), 2)
    for rows in (ascending, ascending[:0], *([ascending[::-1]] if here.random_access else [])):
        for found, expected in zip(there.read(rows), here.read(rows), strict=True):
            assert found.dtype == expected.dtype
            np.testing.assert_array_equal(found, expected)
    assert urls[where].partition("{}")[0] in there.where(1)


@pytest.mark.parametrize("where", ["memory", "zip", "file", "webhdfs"])
def test_any_world_opens_it(urls: dict[str, str], open_ranks: Open, everything: Open, where: str) -> None:
    path = urls[where].format("spark")
    opened = open_ranks(3, source="parquet", path=path, partition="range", normalize="none", test_fraction=0.0)
    ids, inputs, targets = everything(opened)
    is_south = ids >= 20
    np.testing.assert_array_equal(inputs, np.column_stack([X, np.full(len(ids), 2024), ~is_south, is_south]))
    np.testing.assert_array_equal(targets, Y)
    assert sorted(id for data in opened for id in data.train.held) == ids.tolist()


def test_test_files_beside_the_training_files(urls: dict[str, str], open_ranks: Open) -> None:
    for opened in open_ranks(2, source="idx", path=urls["memory"].format("mnist")):
        assert (len(opened.train), len(opened.test)) == (30, 10)


@pytest.mark.parametrize("where", ["http", "webhdfs"])
@pytest.mark.parametrize("kind", ["parquet", "npy", "hdf5", "text"])
def test_a_rank_reads_its_own_bytes_alone(tmp_path: Path, where: str, kind: str) -> None:
    """Of 4 MB each of 4 ranks reads its quarter, and what tells where that is."""
    x, y = np.random.default_rng(1).normal(size=(2**16, 8)), np.arange(2**16) % 5
    path = tmp_path / "data"
    if kind == "parquet":
        pq.write_table(pa.table({**{str(column): x[:, column] for column in range(8)}, "y": y}), path, 2**12)
    elif kind == "npy":
        with path.open("wb") as file:
            np.savez(file, x=x, y=y)
    elif kind == "hdf5":
        with h5py.File(path, "w") as file:
            file["x"], file["y"] = x, y
    else:
        path.write_bytes(x.tobytes())
    size, read = path.stat().st_size, []
    with serve(where, tmp_path) as (url, server):
        for rank in range(4):
            server.num_bytes = 0
            share = Share.of(open_source(kind, SourceOptions(f"{url}/data")), "range", rank, 4, 0).with_loaded(
                read_rows
            )
            assert abs(4 * len(share.rows) - len(share.source)) < 4
            read.append(server.num_bytes)
    assert max(read) < size / 4 + 4 * 2**16
    assert min(read) >= size / 4 * 0.95


def test_a_signature_is_used_and_never_shown(files: Path) -> None:
    with serve("http", files) as (url, _):
        source = open_source("parquet", SourceOptions(f"{url}/private/t.parquet?signature=good"))
        assert len(source.read(np.arange(SAMPLES))[0]) == SAMPLES
        assert source.name == f"{url}/private/t.parquet?***"
        refused = {"private/t.parquet": "cannot be accessed", "t.csv": "not a Parquet file", "no": "does not exist"}
        for name, reason in refused.items():
            with pytest.raises(DataError, match=reason) as raised:
                open_source("parquet", SourceOptions(f"{url}/{name}?signature=bad"))
            assert "bad" not in str(raised.value)


def test_parts_of_a_password_are_never_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    """S3's client takes what stands before the first slash for the name of the bucket."""

    def info(self: Any, path: str, **_: Any) -> None:
        raise ValueError(f'Invalid bucket name "{path.split("/")[1]}"')

    monkeypatch.setattr(fsspec.get_filesystem_class("memory"), "info", info)
    with pytest.raises(
        DataError, match=r'memory://\*\*\*@bucket/t cannot be read: Invalid bucket name "\*\*\*:\*\*\*"'
    ):
        open_source("parquet", SourceOptions("memory://nobody:sEcReT/of+mine@bucket/t"))


def test_what_cannot_be_read_is_refused_by_name(monkeypatch: pytest.MonkeyPatch, urls: dict[str, str]) -> None:
    with pytest.raises(DataError, match="cannot be read: Protocol not known: s4"):
        open_source("csv", SourceOptions("s4://b/x"))
    with pytest.raises(
        DataError, match=r"memory://bucket/no.csv does not exist or cannot be accessed: expected a CSV file"
    ):
        open_source("csv", SourceOptions("memory://bucket/no.csv"))
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    with pytest.raises(EnvironmentProblem, match=r"gs://b/x needs the package gcsfs, .* with: pip install gcsfs"):
        open_source("csv", SourceOptions("gs://b/x"))
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(EnvironmentProblem, match="install it with: pip install fsspec"):
        open_source("csv", SourceOptions("s3://b/x"))


def test_a_server_that_sends_whole_files_alone_is_named(tmp_path: Path) -> None:
    """As `python -m http.server` does. Text is read whole anyway."""
    pq.write_table(pa.table({"a": [1.0, 2.0], "label": [0, 1]}), tmp_path / "x.parquet")
    (tmp_path / "x.csv").write_text("a,label\n1,0\n2,1\n")
    np.savez(tmp_path / "x.npz", x=X, y=Y)
    with serve("http", tmp_path) as (url, server):
        server.sends_parts = False
        assert len(open_source("csv", SourceOptions(f"{url}/x.csv")).read(np.arange(2))[0]) == 2
        for source, name in {"parquet": "x.parquet", "npy": "x.npz", "text": "x.csv"}.items():
            with pytest.raises((DataError, OSError), match="its server does not support HTTP range requests"):
                open_source(source, SourceOptions(f"{url}/{name}", context=4)).read(np.array([1]))


@pytest.fixture
def no_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.data.sources.retries.FIRST_WAIT_SECONDS", 0.0)


def everything_at(url: str, kind: str) -> list[np.ndarray]:
    source = open_source(SOURCES.get(kind, kind), SourceOptions(url, context=9))
    return [*source.read(np.arange(0, len(source), 2))]


def in_turn(*faults: object) -> Callable[[Any], object]:
    """These faults for consecutive requests, again and again."""
    turns = itertools.cycle(faults)
    return lambda request: next(turns)


def after(num_requests: int, fault: object) -> Callable[[Any], object]:
    """An outage that begins after some requests."""
    numbers = itertools.count()
    return lambda request: fault if next(numbers) >= num_requests else None


def hdfs_error(status: int, exception: str) -> tuple[int, dict[str, str], bytes]:
    return status, {}, json.dumps({"RemoteException": {"exception": exception, "message": "not now"}}).encode()


SERVED = [("webhdfs", kind) for kind in ("folder", "npy", "images")] + [
    ("http", kind) for kind in ("csv", "parquet", "npz", "compressed", "hdf5", "file", "cifar")
]


@pytest.mark.usefixtures("no_waits")
@pytest.mark.parametrize(("where", "kind"), SERVED)
def test_transient_errors_change_no_sample(files: Path, where: str, kind: str) -> None:
    faults = [503, "reset", 429, "cut", 500, 408, "cut without length", 502, 504]
    if where == "webhdfs":
        faults[6:] = [hdfs_error(403, "StandbyException"), hdfs_error(500, "RuntimeException")]
    expected = everything_at(str(files / KINDS[kind]), kind)
    with serve(where, files) as (url, server), Retries(limit=30).in_use():
        # The gaps differ, so that every kind of request meets a fault.
        server.fault = in_turn(*(turn for n, fault in enumerate(faults) for turn in (fault, fault, *[None] * (n % 6))))
        for found, wanted in zip(everything_at(f"{url}/{KINDS[kind]}", kind), expected, strict=True):
            np.testing.assert_array_equal(found, wanted)


@pytest.mark.usefixtures("no_waits")
@pytest.mark.parametrize(
    ("where", "kind"), [("http", kind) for kind in ("csv", "parquet", "npz", "hdf5", "file")] + [("zip", "csv")]
)
def test_an_outage_is_never_bad_input_whenever_it_begins(files: Path, tmp_path: Path, where: str, kind: str) -> None:
    """Neither fsspec nor the library of a format may turn it into a missing file, a damaged one, or fewer files."""
    expected, pattern = everything_at(str(files / KINDS[kind]), kind), f"{{}}/{KINDS[kind]}"
    if where == "zip":
        shutil.make_archive(str(tmp_path / "all"), "zip", files, KINDS[kind])
        where, files, pattern = "http", tmp_path, f"zip://{KINDS[kind]}::{{}}/all.zip"
    with serve(where, files) as (url, server), Retries(limit=0).in_use():
        for num_requests in itertools.count():
            server.fault = after(num_requests, 503)
            try:
                found = everything_at(pattern.format(url), kind)
                break
            except StoreUnavailableError as error:
                assert "HTTP 503 Service Unavailable" in str(error)  # noqa: PT017
    assert num_requests > 1
    np.testing.assert_array_equal(found[0], expected[0])


@pytest.mark.usefixtures("no_waits")
@pytest.mark.parametrize("where", ["http", "webhdfs"])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [(429, "HTTP 429 Too Many Requests"), ("reset", "the connection"), ("cut", "cut short"), ("silence", "in time")],
)
def test_the_end_of_retries_names_the_cause_and_no_secret(
    files: Path, caplog: pytest.LogCaptureFixture, where: str, fault: object, reason: str
) -> None:
    caplog.set_level(logging.INFO)
    retries = Retries(limit=2, timeout_seconds=0.05 if fault == "silence" else 30)
    with serve(where, files) as (url, server), retries.in_use():
        place = RemotePath.at(f"{url.replace('//', '//me:sEcReT@')}/a.npz{'?sig=sEcReT' * (where == 'http')}")
        place.sizes[place.path] = (files / "a.npz").stat().st_size
        server.fault = in_turn(fault)
        with pytest.raises(StoreUnavailableError, match=f"a.npz.* is not available: .*{reason}.*3 requests") as raised:
            place.read_rows(np.array([128]), 12)
    assert raised.value.exit_code == 75
    assert "retry 2 of 2" in caplog.text
    assert "sEcReT" not in "".join([caplog.text, repr(place), str(raised.value)])
    assert raised.value.__context__ is None  # a traceback in the log would show it


@pytest.mark.parametrize("where", ["http", "webhdfs"])
@pytest.mark.parametrize("status", [400, 401, 403, 404, 501])
def test_other_errors_are_bad_input_at_once(files: Path, where: str, status: int) -> None:
    with serve(where, files) as (url, server), Retries(is_asked_to_stop=lambda: pytest.fail("a retry")).in_use():
        server.fault = in_turn(status)
        with pytest.raises(DataError, match=r"t\.csv (does not exist or cannot be accessed|cannot be read)"):
            open_source("csv", SourceOptions(f"{url}/t.csv"))


@pytest.mark.parametrize("num_requests", range(4))
def test_a_listing_is_complete_or_fails(files: Path, num_requests: int) -> None:
    with serve("webhdfs", files) as (url, server), Retries(limit=0).in_use():
        server.fault = after(num_requests, 503)
        with pytest.raises(StoreUnavailableError):
            RemotePath.at(f"{url}/spark").files()


def test_the_error_page_of_a_data_node_is_not_data(files: Path) -> None:
    with serve("webhdfs", files) as (url, server):
        server.fault = lambda request: (403, {}, b"x" * 20_000) if "datanode" in request.path else None
        with pytest.raises(OSError, match="403"):
            RemotePath.at(f"{url}/pair/x.npy").read_rows(np.array([128]), 12)


@pytest.mark.usefixtures("no_waits")
def test_only_the_failed_ranges_of_a_batch_are_requested_again(tmp_path: Path) -> None:
    """And a store that throttles every other request is not given up."""
    content = np.random.default_rng(0).integers(0, 255, 2**22, np.uint8)
    (tmp_path / "data").write_bytes(content.tobytes())
    starts = np.arange(32) * 2**17
    with serve("http", tmp_path) as (url, server), Retries(limit=1).in_use():
        place = RemotePath.at(f"{url}/data")
        place.num_bytes()
        server.fault = in_turn(None, (503, {}, b""))
        np.testing.assert_array_equal(place.read_rows(starts, 8), content[starts[:, None] + np.arange(8)])
        assert server.num_bytes == 32 * 8


@pytest.mark.parametrize("where", ["http", "webhdfs"])
def test_a_job_does_not_wait_for_hours_if_a_server_asks_for_it(files: Path, where: str) -> None:
    with serve(where, files) as (url, server):
        server.fault = in_turn((503, {"Retry-After": "7200"}, b""))
        with pytest.raises(StoreUnavailableError, match=r"1 request in .* asks to wait for 7,200 s"):
            open_source("csv", SourceOptions(f"{url}/t.csv"))


@pytest.mark.slow
@pytest.mark.usefixtures("no_waits")
def test_errors_of_s3_are_told_apart(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For single objects, S3 is HTTP. Its client retries too, so faults last longer than that."""
    s3fs = pytest.importorskip("s3fs")

    def error(status: int, code: str, **headers: str) -> Callable[[Any], object]:
        content = f"<Error><Code>{code}</Code><Message>no</Message></Error>".encode()
        # The answer to HEAD has no content, so it cannot say that its 400 is transient.
        return lambda request: None if (status, request.command) == (400, "HEAD") else (status, headers, content)

    with serve("http", files) as (url, server), Retries(limit=1).in_use():
        for name, value in {"ENDPOINT_URL": url, "ACCESS_KEY_ID": "nobody", "SECRET_ACCESS_KEY": "none"}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
        monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)
        monkeypatch.setattr(s3fs.S3FileSystem, "cachable", False)
        place, content = RemotePath.at("s3://pair/x.npy"), (files / "pair" / "x.npy").read_bytes()
        reads = (lambda: place.read_rows(np.array([128]), 12).tobytes(), lambda: place.open().read()[128:140])
        for fault, reason in [
            (error(503, "SlowDown", **{"Retry-After": "7200"}), "HTTP 503 .* wait for 7,200 s"),
            (error(500, "InternalError"), "HTTP 500"),
            (error(400, "RequestTimeout"), "HTTP 400 RequestTimeout"),
            (in_turn("reset"), "the connection"),
            (in_turn("cut"), "cut short"),
        ]:
            for read in reads:
                server.fault = in_turn(None)
                assert read() == content[128:140]
                server.fault = fault
                with pytest.raises(StoreUnavailableError, match=reason):
                    read()
        server.fault = error(503, "SlowDown")
        for request in (place.exists, place.parent.files):
            with pytest.raises(StoreUnavailableError, match="HTTP 503"):
                request()
        server.fault = error(403, "AccessDenied")
        with pytest.raises(DataError, match="cannot be read"):
            open_source("csv", SourceOptions("s3://pair/x.npy"))


@pytest.fixture
def bucket() -> Iterator[Any]:
    """The file system of a store on loopback."""
    s3fs = pytest.importorskip("s3fs")
    pytest.importorskip("moto")
    with moto_s3():
        yield s3fs.S3FileSystem()


def test_an_object_that_is_replaced_in_s3_is_not_read_on(bucket: Any) -> None:
    """The new object has the same size. A listed file is first read after the replacement."""
    old, new = bytes(range(200)), bytes(200)
    bucket.pipe("bucket/folder/a", old)
    folder = RemotePath.at("s3://bucket/folder")
    listed = FileList(RemotePath.at("s3://bucket/folder"), FileList.entries_of(folder, folder.files()))
    place = RemotePath.at("s3://bucket/folder/a")
    reads: list[Callable[[Any], bytes]] = [
        lambda file: file.read_rows(np.array([0]), 200).tobytes(),
        lambda file: file.read().tobytes(),
        lambda file: file.open().read(),
    ]
    assert [read(place) for read in reads] == [old] * 3
    opened = place.open(ahead_bytes=1)
    assert opened.raw.read(1) == old[:1]

    bucket.pipe("bucket/folder/a", new)
    for read, file in itertools.product(reads, (place, listed[0])):
        with pytest.raises(OSError, match="it has been replaced since the run opened it"):
            read(file)
    with pytest.raises(OSError, match="it has been replaced"):
        opened.raw.read(199)
    assert RemotePath.at("s3://bucket/folder/a").read().tobytes() == new

    bucket.pipe("bucket/folder/a", old)
    assert [read(place) for read in reads] == [old] * 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["npz", "hdf5", "parquet"])
def test_a_source_names_its_replaced_object(bucket: Any, tmp_path: Path, kind: str) -> None:
    def upload(value: float) -> None:
        inputs, labels = np.random.default_rng(0).normal(value, size=20_000), np.arange(20_000) % 2
        if kind == "npz":
            np.savez(tmp_path / "t.npz", x=inputs, y=labels)
        elif kind == "parquet":
            pq.write_table(pa.table({"x": inputs, "y": labels}), tmp_path / "t.parquet")
        else:
            with h5py.File(tmp_path / "t.hdf5", "w") as file:
                file["x"], file["y"] = inputs, labels
        bucket.put(str(tmp_path / f"t.{kind}"), f"bucket/t.{kind}")

    upload(0)
    source = open_source(SOURCES.get(kind, kind), SourceOptions(f"s3://bucket/t.{kind}"))
    upload(1)
    with pytest.raises(DataError, match=rf"s3://bucket/t\.{kind}.* has been replaced"):
        source.read(np.arange(10_000, 10_010))
