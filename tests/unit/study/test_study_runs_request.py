"""Hours of runs on a made-up clock: a step takes 1 s, and an epoch has 20."""

import csv
import json
import shlex
import signal
from math import inf
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from made_runs import write_run

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import InputError
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import script_settings
from hpctrain.run.timing import epoch_ends
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.study.report import write
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.runs.launch import launch

FORMAT_1 = '{"format": 1, "arguments": {"request": ["moved", "--largest", "1", "--samples", "9216000"]}}'


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(write, "_write_figures", lambda found, folder: [])
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def ask(capsys):
    def printed(line):
        capsys.readouterr()
        assert commands.ask_old(parse(line.split())) == 0
        return " ".join(capsys.readouterr().out.split())

    return printed


@pytest.fixture
def study(monkeypatch):
    """Studies a script whose epochs end with 20 s of work in this `place`."""
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(epoch_ends, "time", clock)

    def run(steps, place, every=20, first_disturbed=inf):
        statistics = StepStatistics()
        for step in range(steps):
            work = 20 if step and (step - 20) % every == 0 else 0
            if work and place in ("evaluations", "saves"):
                statistics.add_pause(place, step, work)
            clock.now += 1 + work
            statistics.epoch_ends.end_step(step // 20, is_disturbed=step >= first_disturbed)
            statistics.add({"compute": 1, "data": work if place == "in a step" else 0}, 64)
            statistics.epoch_ends.begin_step()
        if place == "evaluations":  # a loop also validates where the study ends it
            statistics.add_pause(place, steps, 20)

        def start(command, log):
            settings = shlex.split(shlex.split(command)[4].removeprefix("HPCTRAIN_SETTINGS="))
            given = script_settings(settings)
            summary = write_run(settings, 1) | statistics.totals(Group(Solo())) | {"steps": steps, "epochs": steps / 20}
            np.savez(Path(given.run.dir, "steps.npz"), **statistics.gather_steps(Group(Solo())))
            Path(given.run.dir, "job.json").write_text(json.dumps(script_record(given.tables(), ["train.py"])))
            Path(given.run.dir, "summary.json").write_text(json.dumps(summary))
            return launch("true", log)

        Path("train.py").write_text("import hpctrain\nhpctrain.Run()")
        line = f"--ranks 1 --repeats 1 --steps {steps} --launcher 'mpirun -n {{ranks}}' --out s -- train.py"
        assert commands.run_new(parse(shlex.split(line)), start) == 0

    return run


def imported(batches, seconds=1.0):
    rows = [f"{ranks},4,{batch},{seconds}" for ranks, batch in zip((4, 8), batches, strict=True)]
    Path("t.csv").write_text("\n".join(["ranks,ranks_per_node,global_batch,step_seconds", *rows]))
    commands.import_timings(parse(["import", "t.csv", "--out", "s"]))


@pytest.mark.parametrize("steps", [21, 39, 1210])
@pytest.mark.parametrize("place", ["in a step", "between steps", "evaluations"])
def test_the_end_of_an_epoch_counts_once_an_epoch_wherever_the_study_stops(study, ask, steps, place):
    study(steps, place)
    text = ask("request s --epochs 9000 --margin 0")
    assert "180,000 steps x 1.00 s" in text
    assert "We request 100 node-hours" in text
    assert "may lack" not in text
    assert "differed" not in text
    assert ("Only one end of an epoch was timed" in text) == (steps < 40)
    assert "Its own saves are not charged" in text


@pytest.mark.parametrize("first_disturbed", [inf, 38])
def test_a_cheap_end_of_an_epoch_counts_even_under_the_profiler(study, ask, first_disturbed):
    study(45, "between steps", every=200, first_disturbed=first_disturbed)
    text = ask("request s --epochs 100")
    assert "100 x 10.0 s, one in 20 steps" in text
    for shown in (text, Path("s/report.md").read_text()):
        assert "The ends of epochs differed by up to 20.0 s" in shown


def test_an_evaluation_in_only_some_epochs_is_told(study, ask):
    study(45, "evaluations", every=200)
    assert "The ends of epochs differed" in ask("request s --epochs 100")


def test_the_page_describes_the_variant_of_its_request(ask):
    rows = ["small,4,32,0.4", "small,8,64,0.4", "large,4,32,3", "large,8,64,4"]
    Path("t.csv").write_text("\n".join(["model,gpus,global_batch,step_seconds", *rows]))
    commands.import_timings(parse(["import", "t.csv", "--ranks-per-node", "4", "--out", "s"]))
    ask("request s --variant large --largest 2 --steps 900")
    evidence, plan = (line for line in Path("s/report.md").read_text().splitlines() if line.startswith("We "))
    assert "training of t (large)" in evidence
    assert "efficiency of 75%" in evidence
    assert "for t (large), weak scaling" in plan
    for name in ("request", "scaling-weak"):
        lines = Path(f"s/tables/{name}.csv").read_text().splitlines()
        assert {row["variant"] for row in csv.DictReader(lines)} == {"large"}


def test_an_uncertain_forecast_names_the_size_to_measure(ask):
    imported((4096, 4096), seconds=1.0)
    text = ask("request s --largest 64 --steps 1000")
    assert "measure a third, such as 16 ranks" in text
    for shown in (text, Path("s/report.md").read_text()):
        assert "measure 16 nodes before you apply" in shown


def test_a_save_in_each_epoch_counts(study, ask):
    study(30, "saves")
    assert "9,000 x 20.0 s, one in 20 steps" in ask("request s --epochs 9000")
    assert "9,000 x 20.0 s, one in 100 steps" in ask("request s --epochs 9000 --samples-per-epoch 6400")


@pytest.mark.parametrize("steps", [18, 20])
def test_a_request_says_that_no_epoch_ended(study, ask, steps):
    study(steps, "in a step")
    assert "with --steps 30 or more" in ask("request s --steps 1000")
    assert "No epoch ended in the measured runs" in Path("s/report.md").read_text()
    assert "No epoch ended" not in ask("request s --steps 19")


@pytest.mark.parametrize(("batches", "steps"), [((256, 512), 100), ((256, 256), 400)], ids=["weak", "strong"])
def test_samples_and_epochs_become_the_steps_of_each_size(ask, batches, steps):
    imported(batches)
    for length in ("--samples 102400", "--epochs 10 --samples-per-epoch 10000"):
        text = ask(f"request s --smallest 1 --largest 4 {length}")
        assert "(400 steps) on 1 node" in text
        assert f"({steps} steps) on 4 nodes" in text
        assert "once an epoch" in text
    with pytest.raises(InputError, match="add --samples-per-epoch"):
        ask("request s --epochs 3")
    with pytest.raises(InputError, match="not allowed with"):
        ask("request s --epochs 3 --steps 4")


def test_each_report_computes_the_last_request_again(ask):
    imported((256, 512))
    Path("s/report.json").write_text(FORMAT_1)
    ask("report s")
    assert "we request 11.0 node-hours" in Path("s/report.html").read_text()
    imported((256, 512), seconds=2.0)
    rows = Path("s/tables/request.csv").read_text().splitlines()
    assert rows[1:] == ["largest,1,1,36000,20.0,20.0", "total with 10% margin,,,,,22.0"]
    Path("s/report.json").write_text("[")
    imported((256, 512))
    assert "The last request is left out" in Path("s/report.html").read_text()
    assert not [*Path("s/tables").glob("request.*")]
    assert "we request 11.0 node-hours" in ask("request s --largest 1 --steps 36000")


def test_a_request_keeps_the_options_of_the_last_report(study, ask):
    study(30, "in a step")
    Path("data").write_bytes(bytes(7000))
    ask("report s --data data")
    ask("request s --epochs 1")
    assert "the data set,1,7 kB" in Path("s/tables/files.csv").read_text()
