"""Columns of words as features."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from hpctrain.errors import DataError

pandas = pytest.importorskip("pandas")
Open = Callable[..., Any]
TABLE = "colour,size,label\nred,1,x\nblue,2,y\nred,3,x\n,4,y\ngreen,5,x\n"
TEST = "size,label,colour\n7,y,black\n8,x,red\n"


def write(folder: Path, source: str) -> dict[str, Any]:
    """Training and test data with a colour that each has alone."""
    for name, text in {"train": TABLE, "test": TEST}.items():
        path = folder / f"{name}.csv"
        path.write_text(text)
        if source == "parquet":
            pandas.read_csv(path).to_parquet(folder / f"{name}.parquet", row_group_size=2)
    paths = {"path": str(folder / f"train.{source}"), "test_path": str(folder / f"test.{source}")}
    return {"source": source, "normalize": "none", **paths}


@pytest.mark.parametrize("size", [1, 3, 7])
@pytest.mark.parametrize("source", ["csv", "parquet"])
def test_each_word_is_a_column_on_all_ranks(
    open_ranks: Open, everything: Open, tmp_path: Path, source: str, size: int
) -> None:
    opened = open_ranks(size, categories=["colour"], **write(tmp_path, source))
    # size, and the words of both files in their order: none, black, blue, green, red
    assert everything(opened)[1].tolist() == [
        [1, 0, 0, 0, 0, 1],
        [2, 0, 0, 1, 0, 0],
        [3, 0, 0, 0, 0, 1],
        [4, 1, 0, 0, 0, 0],
        [5, 0, 0, 0, 1, 0],
    ]
    assert everything(opened, "test")[1].tolist() == [[7, 0, 1, 0, 0, 0], [8, 0, 0, 0, 0, 1]]
    assert opened[0].report[-1].endswith('one for each category: "colour" 5')


def test_words_that_are_not_asked_for_are_refused(open_ranks: Open, tmp_path: Path) -> None:
    settings = write(tmp_path, "csv")
    with pytest.raises(DataError, match=r'column "colour": "red" is not a number; .* or to data.categories'):
        open_ranks(2, **settings)
    with pytest.raises(DataError, match=r'has no column "color"; the nearest is "colour"'):
        open_ranks(2, categories=["color"], **settings)
    with pytest.raises(DataError, match=r'data.categories contains "label", the column to predict'):
        open_ranks(2, categories=["label"], **settings)


def test_other_spellings_of_a_word_are_told(open_ranks: Open, tmp_path: Path) -> None:
    """They stay categories, and classes, of their own."""
    (tmp_path / "rocks.csv").write_text("colour,size,label\nred,1,Chalk\nRed,2,chalk\nblue,3,Basalt\n")
    settings = {"source": "csv", "path": str(tmp_path / "rocks.csv"), "test_fraction": 0.0}
    report = open_ranks(2, categories=["colour"], **settings)[0].report
    assert report[-2].endswith("column \"colour\": categories that may be one, spelled differently: 'Red' and 'red'")
    assert report[-1].endswith("these classes may be the same, with different spelling: 'Chalk' and 'chalk'")


@pytest.mark.parametrize("source", ["csv", "parquet"])
def test_files_may_differ_in_the_type_of_a_column(
    open_ranks: Open, everything: Open, tmp_path: Path, source: str
) -> None:
    """pandas writes whole numbers with a point as soon as one of a file is missing."""
    for name, floors in {"train": [1, 2, 2, 1], "test": [2.0, None, 1.0]}.items():
        table = pandas.DataFrame(
            {"size": range(len(floors)), "floor": floors, "label": ["x", "y", "x", "y"][: len(floors)]}
        )
        getattr(table, f"to_{source}")(tmp_path / f"{name}.{source}", index=False)
    paths = {"path": str(tmp_path / f"train.{source}"), "test_path": str(tmp_path / f"test.{source}")}
    opened = open_ranks(2, source=source, categories=["floor"], normalize="none", **paths)
    assert everything(opened)[1].tolist() == [[0, 0, 1, 0], [1, 0, 0, 1], [2, 0, 0, 1], [3, 0, 1, 0]]
    assert everything(opened, "test")[1].tolist() == [[0, 0, 0, 1], [1, 1, 0, 0], [2, 0, 1, 0]]
