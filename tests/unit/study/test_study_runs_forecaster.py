"""Forecasts and hours from imported timings."""

import json
from itertools import groupby
from pathlib import Path

import pytest

from benchmarks.published import scaling
from benchmarks.published.ratio_table import read_rows
from hpctrain.study.forecast import Scaling
from hpctrain.study.report import write
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.trend import COVERAGE

COLUMNS = ("ranks", "ranks_per_node", "global_batch", "step_seconds")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def without_report(monkeypatch):
    monkeypatch.setattr(write, "write_report", lambda *arguments: None)


@pytest.fixture
def ask(capsys):
    def output(line):
        capsys.readouterr()
        commands.ask_old(parse(line.split()))
        return " ".join(capsys.readouterr().out.split())

    return output


def import_rows(rows):
    Path("t.csv").write_text("\n".join(",".join(map(str, row)) for row in [COLUMNS, *rows]))
    commands.import_timings(parse(["import", "t.csv", "--out", "s"]))


@pytest.mark.parametrize(("batch", "is_assumed"), [(16, False), (128, True)])
def test_a_split_model_gets_a_forecast_and_hours(without_report, ask, batch, is_assumed):
    import_rows([(32, 4, batch, 12.0), (64, 4, batch, 6.2), (128, 4, batch, 3.3)])
    (point,) = json.loads(ask("forecast s --ranks 256 --json"))
    assert point["step_seconds"] == pytest.approx(1.85)
    request = ask("request s --largest 64 --steps 1e5")
    assert "256 ranks" in request
    assert ("assumes that the program splits its model" in request) == is_assumed


def test_each_published_series_gets_the_forecast_that_was_graded(without_report, ask):
    for _, series in groupby(read_rows(scaling.SERIES), lambda row: row["series"]):
        rows = list(series)
        *_, question = scaling.questions(rows)
        import_rows([row[name] for name in COLUMNS] for row in rows[: len(question.known)])
        (point,) = json.loads(ask(f"forecast s --ranks {question.asked.ranks} --json"))
        assert (point["step_seconds"], point["low"], point["high"]) == pytest.approx(tuple(question.forecast()))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("mode", Scaling)
def test_a_forecast_quotes_the_coverage_of_its_mode(ask, mode):
    batches = {ranks: mode.global_batch(1024, ranks) for ranks in (4, 8, 16)}
    import_rows((ranks, 4, batch, batch / ranks / 1000) for ranks, batch in batches.items())
    assert [point["coverage"] for point in json.loads(ask("forecast s --ranks 16,64 --json"))] == [None, COVERAGE[mode]]
    quoted = f"interval held {COVERAGE[mode]:.0%}"
    assert quoted in ask("forecast s")
    assert quoted in ask("request s --largest 16 --steps 1e5")
    page = Path("s/report.html").read_text()
    assert page.count(quoted) == page.count("interval held") == 3  # in the paragraph, the request and the forecasts
