"""Corpora as people save them give the same records, and the cache the same entry on any number of ranks."""

from __future__ import annotations

import gzip
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from support import threads_world

from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.records import blocks_of
from hpctrain.pretrained.token_cache import tokenised

RECORDS = [{"text": "één\u2028", "label": "a"}, {"text": 'two, "2"', "label": "b"}]
LINES = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS)
ALONE = RankGroup(0, 1, lambda value: [value])


def read(source, path, content):
    path.write_bytes(content)
    return [record.fields() for block in blocks_of(source, [path], by_line=True) for record in block]


@pytest.mark.parametrize(
    ("source", "content"),
    [
        ("jsonl", LINES.strip().encode()),
        ("jsonl", LINES.replace("\n", "\r\n \r\n").encode("utf-8-sig")),
        ("jsonl", gzip.compress(LINES.encode("utf-8-sig"))),
        ("jsonl", json.dumps(RECORDS).encode()),
        ("jsonl", json.dumps(RECORDS, indent=1).encode()),
        ("jsonl", "\n".join(json.dumps(record, indent=1) for record in RECORDS).encode()),
        ("csv", 'text;label\r\néén\u2028;a\r\n\r\n"two, ""2""";b\r\n'.encode("utf-8-sig")),
        ("csv", 'sep=;\ntext;label\néén\u2028;a\n"two, ""2""";b\n'.encode()),
    ],
    ids=range(8),
)
def test_forms_of_a_file(tmp_path, source, content):
    assert read(source, tmp_path / "a", content) == RECORDS


@pytest.mark.parametrize("title", ["Reviews", "Reviews,"])
def test_a_title_above_the_names_is_suspected(tmp_path, title):
    (tmp_path / "a").write_text(f"{title}\ntext,label\ngood,1\n")
    with pytest.raises(DataError, match="title"):
        [row.field(row.fields(), "text", "data.text") for row in next(blocks_of("csv", [tmp_path / "a"], by_line=True))]


def test_parquet(tmp_path):
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(RECORDS), tmp_path / "a")
    assert read("parquet", tmp_path / "b", (tmp_path / "a").read_bytes()) == RECORDS
    with pytest.raises(DataError, match="b cannot be read"):
        read("parquet", tmp_path / "b", LINES.encode())


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (f'{LINES}\n{{"text": '.encode(), "a, line 4 is not JSON"),
        (f"{LINES}3".encode(), "a, line 3 is 3, but must be an object"),
        (LINES.encode() + b'{"text": "\xe9"}', "a, line 3 is not UTF-8 text: set data.encoding"),
        (json.dumps(RECORDS)[:-1].encode(), "it may be cut off"),
        (gzip.compress(LINES.encode())[:-9], "a cannot be read: Compressed file ended"),
    ],
    ids=range(5),
)
def test_damaged_files(tmp_path, content, message):
    with pytest.raises(DataError, match=message):
        read("jsonl", tmp_path / "a", content)


def entry(file, cache, ranks=ALONE, key="", before=lambda: None):
    def encode(block):
        before()
        numbers = [int(record.content["text"]) for record in block]
        return [[number] * (number % 3) for number in numbers], [f"{number % 2}" for number in numbers]

    return tokenised([file], partial(blocks_of, "text", by_line=True), encode, key=key, cache=cache, ranks=ranks)


@pytest.fixture
def file(tmp_path):
    (tmp_path / "a.txt").write_text("\n".join(map(str, range(1100))))
    return tmp_path / "a.txt"


def test_the_cache_does_not_depend_on_the_ranks(tmp_path, file):
    barrier, values = threading.Barrier(3, timeout=60), [None] * 3

    def on_rank(rank):
        def gather(value):
            values[rank] = value
            barrier.wait()
            found = [*values]
            barrier.wait()
            return found

        return entry(file, tmp_path / "three", RankGroup(rank, 3, gather))

    with ThreadPoolExecutor(3) as pool:
        corpus, *_ = pool.map(on_rank, range(3))
    assert [corpus.record(n).tolist() for n in range(1100)] == [[n] * (n % 3) for n in range(1100)]
    assert (corpus.classes, corpus.arrays[2].tolist()) == (["0", "1"], [0, 1] * 550)
    assert entry(file, tmp_path / "one").checksum == corpus.checksum
    assert os.listdir(tmp_path / "one") == os.listdir(tmp_path / "three")


@pytest.mark.parametrize(("lengths", "num_reads"), [((0, 600, 300, 0, 300, 600, 0), 1), ((1500, 100, 200), 3)])
def test_the_ranks_divide_the_files_if_that_is_even(tmp_path, lengths, num_reads):
    files, numbers, read = [tmp_path / f"{number}.txt" for number in range(len(lengths))], iter(range(1000, 9000)), []
    for file, length in zip(files, lengths, strict=True):
        file.write_text("".join(f"{next(numbers)}\n" for _ in range(length)))

    def blocks(some):
        read.extend(some)
        return blocks_of("text", some, by_line=True)

    def encode(block):
        return [[int(record.content["text"])] for record in block], []

    def fill(name, ranks):
        tokenised(files, blocks, encode, key="", cache=tmp_path / name, ranks=ranks)
        return {file.relative_to(tmp_path / name): file.read_bytes() for file in (tmp_path / name).glob("*/*")}

    filled = threads_world.run(3, lambda comm: fill("three", RankGroup(comm.rank, comm.size, comm.gather_objects)))
    assert sorted(read) == sorted(files * num_reads)
    assert filled[0] == fill("one", ALONE)


def test_an_entry_is_made_once_for_its_content_and_key(tmp_path, file):
    cache, calls = tmp_path / "cache", []
    (cache / "partial-of-a-killed-job").mkdir(parents=True)
    os.utime(cache / "partial-of-a-killed-job", (0, 0))
    first = entry(file, cache, before=lambda: entry(file, cache))  # another job is faster
    (folder,) = cache.iterdir()
    assert entry(file, cache, before=lambda: calls.append(1)).checksum == first.checksum
    assert not calls
    (folder / "tokens.int32").unlink()
    assert entry(file, cache).record(5).tolist() == [5, 5]
    entry(file, cache, key="another tokenizer")
    file.write_text(file.read_text().replace("77", "88"))
    assert entry(file, cache).checksum != first.checksum
    assert len([*cache.iterdir()]) == 3


def test_an_empty_row_of_a_csv_file_does_not_shift_the_records_to_predict(tmp_path):
    path = tmp_path / "a.csv"
    assert len(read("csv", path, b"text,id\nNone,1\n,\n\nNA,3\n,\n")) == 2
    (block,) = blocks_of("csv", [path], by_line=True, with_empty_rows=True)
    assert [record.fields()["text"] for record in block] == ["None", None, "NA"]
