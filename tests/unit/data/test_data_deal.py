"""The order of a table does not decide which samples a rank gets."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data import look_through
from hpctrain.data.deal import deal_samples, dealt_ids
from hpctrain.data.partition import by_range, ranks_in_deal
from hpctrain.data.sources.csv_file import Csv
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup

Open = Callable[..., Any]
LABELS = np.repeat([0, 1, 2], 120)


@pytest.fixture
def table(tmp_path: Path) -> dict[str, Any]:
    """The settings for a table that is sorted by class. Its input is the number of the row."""
    rows = "".join(f"{row},{label}\n" for row, label in enumerate(LABELS))
    (tmp_path / "sorted.csv").write_text(f"x,label\n{rows}")
    return {"source": "csv", "path": str(tmp_path / "sorted.csv"), "normalize": "none", "features": ["x"]}


@pytest.fixture
def large_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(look_through, "MOST_WHOLE_ROWS", 0)
    monkeypatch.setattr("hpctrain.data.share.CHUNK_BYTES", 8 * 25)


@pytest.mark.parametrize(
    ("size", "length"),
    [(2, 0), (3, 2), (5, 103), (8, 64), (13, 1000), pytest.param(512, 512 * 16, marks=pytest.mark.slow)],
)
def test_each_sample_is_read_once_and_reaches_its_rank_in_a_few_hops(run_ranks: Open, size: int, length: int) -> None:
    def work(rank: int, gather: Callable[[Any], list[Any]]) -> list[int]:
        read: list[int] = []
        partners, sent = set(), []

        def shift(value: Any, distance: int) -> Any:
            partners.add(distance)
            sent.append(len(value[0]))
            return gather(value)[(rank - distance) % size]

        ranks, local_ids = RankGroup(rank, size, gather, shift=shift), by_range(length, size, rank)
        pieces = [*deal_samples(lambda ids: read.extend(ids) or (ids * 10,), local_ids, 16, ranks)]
        assert sorted(number for ids, _ in pieces for number in ids) == dealt_ids(length, ranks)[:].tolist()
        assert all(np.array_equal(values, ids * 10) for ids, values in pieces)
        assert len(partners) <= (size - 1).bit_length()
        assert max(sent, default=0) <= 2 * 16
        return read

    assert [number for read in run_ranks(size, work) for number in read] == [*range(length)]


@pytest.mark.parametrize("size", [1, 2, 3, 7, 512])
@pytest.mark.parametrize("length", [0, 1, 5, 6, 511, 512, 1543])
def test_the_place_of_a_dealt_sample_is_that_in_an_array(size: int, length: int) -> None:
    owners, asked = ranks_in_deal(np.arange(length), size, 0), np.arange(length + 2 * size)
    for rank in range(size):
        ids, stored = dealt_ids(length, RankGroup(rank, size, list)), np.flatnonzero(owners == rank)
        np.testing.assert_array_equal(ids[:], stored)
        np.testing.assert_array_equal(ids.searchsorted(asked), stored.searchsorted(asked))


def test_the_place_of_a_dealt_sample_needs_no_array_of_all() -> None:
    ids, places = dealt_ids(10**15, RankGroup(5, 512, list)), np.array([10**12, 0, 77])
    np.testing.assert_array_equal(ids.searchsorted(ids[places]), places)


def test_an_error_in_one_piece_is_raised_on_all_ranks(run_ranks: Open) -> None:
    def read(ids: np.ndarray) -> tuple[np.ndarray]:
        if 17 in ids:
            raise DataError("sample 17 is damaged")
        return (ids,)

    def work(rank: int, gather: Callable[[Any], list[Any]]) -> None:
        with pytest.raises(DataError, match="sample 17"):
            list(deal_samples(read, by_range(30, 3, rank), 4, RankGroup(rank, 3, gather)))

    run_ranks(3, work)


@pytest.mark.usefixtures("large_tables")
@pytest.mark.parametrize("source", ["csv", "parquet"])
@pytest.mark.parametrize("size", [2, 3, 7])
def test_each_rank_holds_its_part_of_each_class_of_a_large_table(
    open_ranks: Open, everything: Open, table: dict[str, Any], tmp_path: Path, source: str, size: int
) -> None:
    if source == "parquet":
        arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
        columns = arrow.table({"x": np.arange(len(LABELS)), "label": LABELS})
        parquet.write_table(columns, tmp_path / "sorted.parquet", row_group_size=120)
        table |= {"source": "parquet", "path": str(tmp_path / "sorted.parquet")}
    opened, alone = open_ranks(size, **table), open_ranks(1, **table)
    for part in ("train", "test"):
        expected = everything(alone, part)
        np.testing.assert_equal(everything(opened, part), expected)
        for data in opened:
            samples = getattr(data, part)
            counts = np.bincount(samples.read(samples.held)[1], minlength=3)
            assert (abs(counts - np.bincount(expected[2]) / size) < 2).all()


@pytest.mark.usefixtures("large_tables")
def test_the_ranks_together_parse_a_large_table_once(
    open_ranks: Open, table: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed, read = [], Csv.read
    monkeypatch.setattr(Csv, "read", lambda self, rows: parsed.extend(rows) or read(self, rows))
    open_ranks(4, **table)
    assert sorted(parsed) == [*range(len(LABELS))]


def test_any_rank_can_read_any_sample_of_a_small_table(open_ranks: Open, table: dict[str, Any]) -> None:
    assert [data.train.held for data in open_ranks(3, **table)] == [None] * 3


def test_ranges_stay_for_those_who_ask(open_ranks: Open, table: dict[str, Any]) -> None:
    for rank, data in enumerate(open_ranks(3, **table, partition="range", test_fraction=0.0)):
        assert data.train.held.tolist() == [*range(120 * rank, 120 * (rank + 1))]
