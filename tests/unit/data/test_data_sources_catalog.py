"""Only rank 0 lists files, reads footers and indexes text; the others get its catalog, or its error."""

from __future__ import annotations

import os
import pickle
import shutil
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from hpctrain.data.open import open_data
from hpctrain.data.sources import csv_content, csv_index
from hpctrain.data.sources.catalog import Catalog, PackedList
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.parquet import Parquet
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError
from hpctrain.job.settings import Data


def write(folder, kind, num_rows=4):
    for number in range(6):
        path = folder / "ab"[number % 2] / f"{number}.{'png' if kind == 'images' else kind}"
        path.parent.mkdir(parents=True, exist_ok=True)
        if kind == "images":
            Image.new("L", (2, 2), number).save(path)
        elif kind == "parquet":
            pq.write_table(pa.table({"x": range(num_rows), "y": [number] * num_rows}), path)
        else:
            path.write_text("x,y\n" + "".join(f"{row},{number}\n" for row in range(num_rows)))


def open_copies(run_ranks, kind, folders):
    """The data or the error of each rank, which has a folder of its own."""

    def work(rank, gather):
        def as_messages(value):
            return [*map(pickle.loads, gather(pickle.dumps(value)))]

        settings = Data(source=kind, path=str(folders[rank]), context=4, normalize="none", test_fraction=0)
        try:
            return open_data(settings, dtype="float32", rank=rank, size=len(folders), gather=as_messages)
        except DataError as error:
            return str(error)

    return run_ranks(len(folders), work)


@pytest.mark.parametrize("kind", ["csv", "parquet", "text", "images"])
def test_three_ranks_search_as_much_as_one(run_ranks, everything, tmp_path, monkeypatch, kind):
    write(tmp_path / "0", kind)
    shutil.copytree(tmp_path / "0", tmp_path / "1")
    calls = Counter()

    def count(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([name]) or original(*arguments))

    count(os, "scandir")
    count(Parquet, "_read_footers")
    count(csv_index.CsvIndex, "_find_blocks")
    count(csv_content, "_first_invalid")
    alone = everything(open_copies(run_ranks, kind, [tmp_path / "0"]))
    of_one = calls.copy()
    np.testing.assert_equal(everything(open_copies(run_ranks, kind, [tmp_path / name for name in "011"])), alone)
    assert of_one["scandir"] >= 3
    assert calls - of_one == of_one


@pytest.mark.parametrize("kind", ["csv", "parquet", "text"])
def test_missing_and_different_copies_are_refused_on_all_ranks(run_ranks, tmp_path, kind):
    write(tmp_path / "whole", kind)
    write(tmp_path / "short", kind, 3)
    (tmp_path / "empty").mkdir()
    for names, expected in {
        "none whole": "none does not exist",
        "whole none": "none does not exist",
        "whole empty": "cannot be read",
        "whole short": "all ranks must open the same data",
    }.items():
        first, second = open_copies(run_ranks, kind, [tmp_path / name for name in names.split()])
        assert expected in first == second


def test_an_index_has_blocks_and_not_records(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_index, "_BLOCK_BYTES", 1000)
    labels = ['3" pipe' if row % 700 == 5 else "a\nb" if row % 9 == 4 else "c" for row in range(3000)]
    cells = [f'"{label}"\n' if "\n" in label else label for label in labels]  # also empty lines
    (tmp_path / "a.csv").write_text("x,label\n" + "\n".join(f"{row},{cell}" for row, cell in enumerate(cells)))
    source = open_source("csv", SourceOptions(str(tmp_path / "a.csv")), catalog := Catalog())
    assert len(pickle.dumps(catalog)) < 1500
    assert len(source) == 3000
    for step in (1, 37):
        inputs, targets = source.read(np.arange(0, 3000, step))
        assert (inputs[:, 0].tolist(), targets.tolist()) == ([*range(0, 3000, step)], labels[::step])


def test_packed_names():
    names = [f"n01440764/n01440764_{number}.JPEG" for number in range(1000)] + ["a\nb", os.fsdecode(b"\xff")]
    packed = PackedList(names)
    assert [*packed] == [packed[number] for number in range(len(packed))] == names
    assert len(pickle.dumps(packed)) < 5 * len(names)
