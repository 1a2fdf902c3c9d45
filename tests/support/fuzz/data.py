"""CSV, IDX, CIFAR and preparation.npz."""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import struct
from contextlib import suppress
from math import prod
from pathlib import Path
from random import Random

import numpy as np

from hpctrain.data import preparation_file
from hpctrain.data.open import OpenedData, open_data
from hpctrain.data.sources import cifar, idx
from hpctrain.data.sources.csv import Csv
from hpctrain.data.sources.source import SourceOptions
from hpctrain.job.settings import Data
from support.fuzz.mutate import change_bytes, change_words, similar
from support.fuzz.target import AS_JOB, MALFORMED, Target, put

_IDX_TYPES = {8: "B", 9: "b", 11: "h", 12: "i", 13: "f", 14: "d"}
_CSV_OPTIONS = (
    {},
    {"encoding": "utf-16"},
    {"encoding": "cp1252"},
    {"header": True},
    {"header": False},
    {"decimal": ","},
    {"skip_lines": 1},
    {"delimiter": ";"},
)


def open_alone(source: str, path: Path, **settings: object) -> OpenedData:
    data = Data(source=source, path=str(path), **settings)
    return open_data(data, dtype="float32", rank=0, size=1, gather=lambda value: [value], free_bytes=2**28)


def tables(folder: Path):
    plain = "a,b,label\n1,2.5,cat\n3,-4e2,dog\n5,,cat\n"
    yield AS_JOB, plain.encode()
    yield 1, plain.encode("utf-16")
    yield 0, gzip.compress(plain.encode(), mtime=0)
    yield 2, 'sep=;\r\nTitle\r\na;b;c;\r\n1.234,5;2;"é\n""x""";\r\n;;;\r\n3,5;4;y;\r\n'.encode("cp1252")
    yield 0, b"7\t1\n4\t0\n9\t1\n5\t0\n6\t1\n8\t0\n"
    yield AS_JOB | 8, b"# a|b|c\n1|x|0.5\n2|y|1.5\n3|x|2\n"


def read_csv(options: int, content: bytes, folder: Path) -> None:
    path, settings = put(folder / "table.csv", content), _CSV_OPTIONS[options % 8]
    if options >= AS_JOB:
        assert len(open_alone("csv", path, missing="impute", categories=["b"] if options & 8 else [], **settings).train)
        return
    source = Csv(SourceOptions(str(path), **settings), path)
    inputs, targets = source.read(np.arange(len(source)))
    assert len(inputs) == len(targets) == len(source)
    text, delimiter = content.decode("latin-1").replace("\r\n", "\n"), source._delimiter
    is_as_written = "skip_lines" not in settings and settings.get("encoding") != "utf-16"
    if re.fullmatch(r"[ -~\t\n]*", text) and is_as_written and '"' not in text[:6]:
        # Python's reader, on the whole text, has the same whole numbers in the same order.
        records = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True)
        cells = [cells for cells in records if "".join(cells).strip()][::-1]
        filled = [row for row, target in zip(inputs, targets, strict=True) if target or not np.isnan(row).all()]
        for row, record in zip(inputs[::-1], cells, strict=False) if len(filled) == len(inputs) else ():
            for value, name in zip(row, source.feature_names, strict=True):
                cell = record[source.names.index(name)]
                assert not cell.isdecimal() or value == float(cell), (value, cell)


def idx_file(code: int, shape: list[int]) -> bytes:
    size = min(prod(shape) * struct.calcsize(_IDX_TYPES[code]), 4096)
    return struct.pack(f">HBB{len(shape)}I", 0, code, len(shape), *shape) + (bytes(range(256)) * 16)[:size]


def _change_idx(content: bytes, random: Random) -> bytes:
    """Another shape and type, with as many values as they need."""
    shape = [*struct.unpack_from(f">{content[3]}I", content, 4)]
    place = random.randint(0, len(shape))
    shape[place : place + 1] = random.choice(([], [1] * 31, [0], [similar(3, random)], [similar(3, random)]))
    return idx_file(random.choice([*_IDX_TYPES]), shape)


def idx_files(folder: Path):
    return [
        (0, idx_file(8, [3, 2, 2])),
        (1, idx_file(14, [3, 2])),
        (2, idx_file(11, [3])),
        (AS_JOB, idx_file(13, [3, 2])),
    ]


def read_idx(options: int, content: bytes, folder: Path) -> None:
    """Options: 1 compressed, 2 the file has the labels."""
    own, other = ("labels", "images") if options & 2 else ("images", "labels")
    own, other = (folder / f"{options % 4}-{name}" for name in (own + ".gz" * (options & 1), other))
    put(own, gzip.compress(content, 1) if options & 1 else content)
    if not other.exists():
        put(other, idx_file(8, [3]))
    if options >= AS_JOB:
        assert len(open_alone("idx", other if options & 2 else own).train)
        return
    source = idx.Idx(other, own) if options & 2 else idx.Idx(own, other if options & 4 else None)
    if len(source):
        values = source.read(np.arange(len(source)))[bool(options & 2)]
        assert values.astype(f">{_IDX_TYPES[content[2]]}").tobytes() == content[4 + 4 * content[3] :]


def cifar_files(folder: Path):
    return [(0, b"\1a\n\2b"), (1, b"\1\x63a\n\2\3b"), (3, b"\x13\x63a"), (AS_JOB, b"\1a\n\2b\n\1c")]


def read_cifar(options: int, content: bytes, folder: Path) -> None:
    """Each line is filled up to a record. Options: 1 CIFAR-100, 2 coarse labels, 12 the content as it is."""
    if options & 12 != 12:
        content = b"".join(line.ljust(3073 + options % 2, b"\7") for line in content.split(b"\n")[:8])
    path, target = put(folder / "train.bin", content), "coarse" if options & 2 else ""
    if options >= AS_JOB:
        assert len(open_alone("cifar", path, target=target).train)
        return
    source = cifar.Cifar(str(path), [path], target)
    inputs, labels = source.read(np.arange(len(source)))
    width = len(content) // len(source)
    assert labels.tobytes() == content[0 if target else width - 3073 :: width]
    assert labels.max() < len(source.labels)
    assert inputs.tobytes() == b"".join(content[end - 3072 : end] for end in range(width, len(content) + 1, width))


def preparations(folder: Path):
    for text in (b"a,b,c\n1,2,x\n3,5,y\n4,1,x\n", b"a,b,c\n1,2,0.5\n3,5,1.5\n4,1,2\n"):
        arrays = open_alone("csv", put(folder / "table.csv", text), normalize="standard").preparation
        yield 0, json.dumps({name: array.tolist() for name, array in arrays.items()}).encode()
    np.savez(archive := io.BytesIO(), **arrays)
    yield 0, archive.getvalue()


def read_preparation(options: int, content: bytes, folder: Path) -> None:
    """The content is the archive, or its arrays as JSON."""
    with suppress(*MALFORMED):
        np.savez(archive := io.BytesIO(), **json.loads(content))
        content = archive.getvalue()
    arrays = preparation_file.read_arrays(put(folder / "preparation.npz", content))
    prepare = preparation_file.from_arrays(arrays)
    if 0 < prod(prepare.transform.shape) < 1000 and 0 < prepare.targets.outputs < 1000:
        samples = np.ones((2, *arrays.get("sample_shape", arrays["shape"])))
        assert prepare.transform(samples).shape == (2, *prepare.transform.shape)
        assert len(prepare.targets.decode(np.eye(prepare.targets.outputs)[[0, -1]])) == 2


TARGETS = (
    Target(read_csv, tables, 4, change_words),
    Target(read_idx, idx_files, 12, _change_idx),
    Target(read_cifar, cifar_files, 5, change_bytes),
    Target(read_preparation, preparations, 1),
)
