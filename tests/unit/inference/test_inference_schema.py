"""All parts of a folder of predictions have one schema, and no value becomes another."""

from datetime import date, datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow.parquet import read_schema, read_table

from hpctrain.errors import InputError
from hpctrain.inference.columns import as_arrow
from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.pyarrow_dates import as_dates
from hpctrain.inference.pyarrow_part_writer import PartWriter
from hpctrain.inference.pyarrow_schema import join_tables
from hpctrain.layout.rank_group import ALONE
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord


def table_of(row, value):
    columns = {"index": [row]} if value is ... else {"index": [row], "x": as_arrow("x", [value])}
    return join_tables([pa.table(columns)])


def write(path, values, restarts):
    writer = PartWriter(PredictionFolder(path), ALONE)
    for row, value in enumerate(values):
        writer.write(range(row, row + 1), table_of(row, value))
        if restarts:
            writer = PartWriter(PredictionFolder(path), ALONE)
    writer.finish()


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([[], [], ["high"], []], None),
        ([None, [None], [[]], [[1]], [[2.5]]], None),
        ([1, 2.5, None], None),
        ([1, 2**64 - 1], None),
        ([None, datetime(2020, 1, 2, 3)], None),
        ([..., "a", ...], [None, "a", None]),
        ([{}, {"a": 1}, {"b": "x", "a": 0.5}], [{"a": None, "b": None}, {"a": 1, "b": None}, {"a": 0.5, "b": "x"}]),
        ([[], [{"box": {}}], [{"box": {"x": 1}}]], [[], [{"box": {"x": None}}], [{"box": {"x": 1}}]]),
        ([{}, None], [[], None]),
    ],
)
def test_later_samples_widen_the_earlier_parts(tmp_path, values, expected, restarts):
    write(tmp_path, values, restarts)
    assert len({read_schema(part) for part in tmp_path.glob("part-*")}) == 1
    assert read_table(tmp_path)["x"].to_pylist() == (expected or values)
    assert len(pd.read_parquet(tmp_path)) == len(values)
    batches = [table_of(row, value) for row, value in enumerate(values)]
    assert join_tables(batches) == read_table(tmp_path)


@pytest.mark.parametrize(
    "values",
    [
        [1, "a"],
        [True, 1.5],
        [2**60 + 1, 0.5],
        [0.5, 2**60 + 1],
        [{"a": 2**60 + 1}, {"a": 0.5}],
        [-1, 2**63],
        [2**64],
        [1j],
        ["a", b"a"],
        [[1], 1],
        [date(2020, 1, 1), datetime(2020, 1, 1, 3)],
    ],
)
def test_values_without_a_common_type_are_refused(tmp_path, values):
    with pytest.raises(InputError, match='Parquet cannot hold the column "x"'):
        write(tmp_path, values, restarts=False)
    assert not (tmp_path / "_SUCCESS").exists()
    with pytest.raises(InputError, match='Parquet cannot hold the column "x"'):
        as_arrow("x", values)


@pytest.mark.parametrize(("first", "text"), [(2**60 + 1, str(2**60 + 1)), (True, "true")])
@pytest.mark.parametrize("num_between", [0, 1024])
def test_a_field_of_records_is_text_rather_than_rounded(first, text, num_between):
    records = [CorpusRecord("", {"x": {"a": [value]}}) for value in [0.5, *[None] * num_between, first]]
    files = RecordFiles("", lambda: iter([records]))
    assert files.column(records, "x", files.survey(["x"]).types["x"])[-1].as_py() == f'{{"a": [{text}]}}'


@pytest.mark.parametrize(
    ("units", "calendar", "value", "expected"),
    [
        ("hours since 2019-03-01", "standard", 25, "2019-03-02T01"),
        ("days since 1850-1-1 0:0:0", "proleptic_gregorian", 62091 + 1 / 3, "2020-01-01T08"),
        ("seconds since 1970-01-01T00:00:00Z", "gregorian", -0.25, "1969-12-31T23:59:59.75"),
        ("nanoseconds since 2000-01-01 06:30:00.0 +00:00", "standard", 2**60 + 1, "2036-07-14T06:28:24.606846977"),
        ("days since 2000-01-01", "360_day", 1, None),
        ("months since 2000-01-01", "standard", 1, None),
        ("hours since 1-1-1 00:00:0.0", "standard", 17e6, None),
        ("hours since 2000-01-01 00:00 -6:00", "standard", 1, None),
        ("K", "standard", 1, None),
    ],
)
def test_times_become_dates_if_their_calendar_allows(units, calendar, value, expected):
    dates = as_dates("time", pa.array([value, None]), {"units": units, "calendar": calendar})
    if expected is None:
        assert dates is None
    else:
        assert (dates[:1].to_numpy()[0], dates.null_count) == (np.datetime64(expected), 1)
