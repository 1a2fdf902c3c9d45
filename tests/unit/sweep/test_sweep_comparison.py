"""`hpctrain compare`."""

import csv
import json
import re
import statistics
from pathlib import Path

import pytest
from support.releases import IN_ORDER, stored_runs

from hpctrain.compare import main


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_run(name, loss, status="completed", **tables):
    run = Path("runs", name)
    run.mkdir(parents=True)
    (run / "job.json").write_text(json.dumps({"format": 1, **tables}))
    (run / "summary.json").write_text(json.dumps({"status": status, "final": {"test_loss": loss}}))
    lines = [json.dumps({"step": step, "test_loss": value}) for step, value in enumerate([9, 0.5, loss])]
    (run / "metrics.jsonl").write_text("\n".join([*lines, '{"step']))
    return run


def table(*words):
    assert main([*words, "--out=table.csv"]) == 0
    return list(csv.DictReader(Path("table.csv").read_text().splitlines()))


def test_only_completed_runs_are_in_a_mean():
    for seed, status in enumerate(["completed"] * 3 + ["failed", "preempted"]):
        make_run(f"a{seed}", 2.0**seed, status, run={"seed": seed, "log_every": seed + 1}, optimizer={"lr": 0.5})
    make_run("b0", 1.0)
    make_run("b1", None, run={"seed": 1})
    first, diverged = table("runs", "runs/a0", "--means")
    assert (first["runs"], first["completed"], first["optimizer.lr"]) == ("5", "3", "0.5")
    assert float(first["test_loss_mean"]) == pytest.approx(7 / 3)
    assert float(first["test_loss_std"]) == pytest.approx(statistics.stdev([1, 2, 4]))
    assert first["best_test_loss_mean"] == "0.5"
    assert diverged["test_loss_mean"] == "nan"
    assert [row["test_loss"] for row in table("runs")][2:5] == ["4.0", "", ""]


def test_arguments_of_scripts_and_tasks_are_settings():
    for seed, (words, width) in enumerate([("--lr 1", "8"), ("--lr=1", "8"), ("--lr 1 --ema", "8"), ("--lr 1", "9")]):
        script = f"train.py {words} --seed {seed} --dir runs/{seed}".split()
        run = make_run(str(seed), 1.0, origin={"working_directory": str(Path.cwd()), "script": script})
        statement = {"task": "Rain", "arguments": {"width": width}}
        (run / "identity.json").write_text(json.dumps({"id": "a", "statement": statement}))
    groups = [(row["runs"], row["script --ema"], row["task.width"]) for row in table("runs", "--means")]
    assert groups == [("2", "", "8"), ("1", "true", "8"), ("1", "", "9")]


@pytest.mark.parametrize(
    ("data", "warns"), [({"split_seed": 1}, True), ({"shuffle": False}, False), ({"drop_last": True}, False)]
)
def test_other_validation_data_get_a_warning(data, warns, capsys):
    make_run("a", 1.0)
    make_run("b", 1.0, data=data)
    assert len(table("runs", "--means")) == 2
    assert ("validation data may differ" in capsys.readouterr().out) == warns


@pytest.mark.parametrize("training", [{"label_smoothing": 0.1}, {"rollout": 4}])
def test_another_loss_gets_a_warning(training, capsys):
    make_run("a", 1.0)
    make_run("b", 1.0, training=training)
    assert len(table("runs", "--means")) == 2
    assert f"differ in training.{next(iter(training))}, so their losses measure different" in capsys.readouterr().out


@pytest.mark.parametrize("data", [{"prefetch": 0}, {"decoded_copy": "none"}, {"retries": 1}, {"timeout_seconds": 5.0}])
def test_runs_that_only_read_in_another_way_are_one_group(data):
    make_run("a", 1.0)
    make_run("b", 1.0, data=data)
    assert [row["runs"] for row in table("runs", "--means")] == ["2"]


def test_another_positive_class_gets_a_warning(capsys):
    make_run("a", 1.0, training={"positive_class": "ill"})
    make_run("b", 1.0, training={"positive_class": "well"})
    assert len(table("runs", "--means")) == 2
    assert "differ in training.positive_class" in capsys.readouterr().out


def test_runs_of_releases_are_read():
    summaries = [path for release in IN_ORDER for path in sorted(stored_runs(release).glob("project/*/summary.json"))]
    rows = table(*(str(path.parent) for path in summaries))
    assert len(rows) == len(summaries) > 5
    for row, path in zip(rows, summaries, strict=True):
        summary = json.loads(path.read_text())
        if summary["status"] == "completed":
            assert {name: float(row[name]) for name in summary["final"]} == summary["final"]


def test_a_wide_table_is_split_on_the_page():
    final = {f"test_metric_{number}": 0.5 for number in range(20)}
    (make_run("a", 1.0) / "summary.json").write_text(json.dumps({"status": "completed", "final": final}))
    assert main(["runs", "--out=page.html"]) == 0
    heads = [re.findall(r'"col">(\w+)<', table) for table in Path("page.html").read_text().split("<table>")[1:]]
    assert [head[0] for head in heads] == ["run"] * 3
    assert [name for head in heads for name in head[1:]] == ["status", *final]


def test_the_text_of_users_stays_text(capsys):
    make_run("a", 1.0, data={"path": "=<script>$\\x$\x1b"})
    make_run("b", 2.0, data={"path": "s3://me:secret@store/a"}, run={"private": True})
    assert table("runs")[0]["data.path"].startswith("'=")
    assert main(["runs", "--out=page.html"]) == main(["runs/a", "runs/b", "--out=page.html"]) == 0
    page = Path("page.html").read_text()
    assert "<svg" in page
    assert "<script" not in page
    shown = page + capsys.readouterr().out
    assert "secret" not in shown
    assert "\x1b" not in shown
    assert Path("page.html").stat().st_mode & 0o77 == 0


@pytest.mark.parametrize(
    ("words", "message"),
    [("absent", "there is no run"), ("a --out data.csv", "no earlier comparison"), ("a --out a.pdf", ".html or .csv")],
)
def test_bad_input_is_refused(words, message, capsys):
    make_run("a", 1.0)
    Path("data.csv").write_text("x,y")
    assert main(words.split()) == 2
    assert message in capsys.readouterr().err
    assert Path("data.csv").read_text() == "x,y"
