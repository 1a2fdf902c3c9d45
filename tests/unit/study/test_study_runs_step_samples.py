"""Studies of a model of known cost, on a made-up clock: a sample takes 1 ms on one rank, and ranks scale ideally."""

import csv
import json
import re
import shlex
import signal
from math import ceil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from made_runs import write_run

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.job.load import load_job
from hpctrain.run.timing import epoch_ends
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.study.report import write
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.runs.launch import launch
from hpctrain.study.runs.step_samples import samples_of_steps

DATA_SIZE = 1437
SAMPLE_SECONDS = 1e-3
# Full batches; short last ones; a last batch of one sample; two steps in an epoch; a batch above the size of the data.
BATCHES = [479, 100, 359, 512, 1024, 2000]


@pytest.fixture
def study(tmp_path, monkeypatch):
    """Makes the study "s" of a job, on 1 and 2 ranks."""
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(epoch_ends, "time", clock)
    monkeypatch.setattr(write, "_write_figures", lambda found, folder: [])
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.chdir(tmp_path)

    def run(batch_size, mode="weak", steps=41, step_seconds=0.0, restart_seconds=0.0, is_old=False, sizes=()):
        def start(command, log):
            words = shlex.split(command)
            ranks, settings = (
                int(words[words.index("-n") + 1]),
                [word for word in words if re.match(r"\w+\.\w+=", word)],
            )
            summary, folder = write_run(settings, ranks), Path(load_job(None, settings).run.dir)
            batch, statistics = summary["batch_size"], StepStatistics()
            per_epoch = len(sizes) or ceil(DATA_SIZE / batch)
            for step in range(steps):
                epoch, place = divmod(step, per_epoch)
                samples = sizes[place] if sizes else min(batch, DATA_SIZE - place * batch)
                seconds = {"compute": step_seconds + samples * SAMPLE_SECONDS / ranks}
                seconds["data"] = 0.0 if place else restart_seconds
                clock.now += sum(seconds.values())
                statistics.epoch_ends.end_step(epoch)
                statistics.add(seconds, samples)
                statistics.epoch_ends.begin_step()
            totals = statistics.totals(Group(Solo()))
            summary |= {name: totals[name] for name in ("samples_per_second", "train_seconds", "pauses")}
            summary |= {"steps": steps, "epochs": steps / per_epoch, "startup_seconds": 0.0}
            if not is_old:
                summary["step_samples"] = totals["step_samples"]
            of_one_rank = statistics.gather_steps(Group(Solo()))
            np.savez(folder / "steps.npz", **{name: np.tile(part, ranks) for name, part in of_one_rank.items()})
            (folder / "summary.json").write_text(json.dumps(summary))
            return launch("true", log)

        line = f"model.engine=numpy training.batch_size={batch_size} --mode {mode} --ranks 1,2 --repeats 1 --out s"
        assert commands.run_new(parse([*line.split(), "--launcher", "mpirun -n {ranks}"]), start) == 0

    return run


def column(name):
    with next(Path("s/tables").glob("scaling-*.csv")).open() as file:
        return [float(row[name]) for row in csv.DictReader(file)]


def requested_hours(options):
    assert commands.ask_old(parse(f"request s --margin 0 {options}".split())) == 0
    with Path("s/tables/request.csv").open() as file:
        return float(next(csv.DictReader(file))["hours per run"].replace(",", ""))


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("batch_size", BATCHES)
def test_rates_and_hours_count_the_samples_that_were_computed(study, batch_size, is_old):
    study(batch_size, is_old=is_old)
    assert column("samples_per_second") == pytest.approx([1000, 2000], rel=1e-3)
    assert column("efficiency") == pytest.approx([1, 1], rel=1e-3)
    assert "full batches are assumed" not in Path("s/report.md").read_text()
    # The arithmetic of a request has three digits.
    assert requested_hours("--ranks-per-node 2 --samples 3.6e8") == pytest.approx(50, rel=0.01)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("steps", [40, 41, 42])
@pytest.mark.parametrize("batch_size", [359, 512, 1024])
def test_an_epoch_is_charged_its_steps_and_one_restart_wherever_the_study_stops(study, batch_size, steps):
    study(batch_size, "strong", steps, step_seconds=0.5, restart_seconds=2.0)
    epoch_seconds = DATA_SIZE * SAMPLE_SECONDS / 2 + 0.5 * ceil(DATA_SIZE / batch_size) + 2.0
    assert requested_hours("--ranks-per-node 2 --epochs 36000") == pytest.approx(10 * epoch_seconds, rel=0.01)


def test_the_first_batch_of_a_sampler_counts_with_its_own_size(study):
    study(200, "strong", 42, sizes=(200, 80, 20))
    assert column("samples_per_step") == pytest.approx([100, 100])
    assert requested_hours("--ranks-per-node 2 --samples 3.6e8") == pytest.approx(50, rel=0.01)


def test_the_restart_of_the_loader_is_no_part_of_the_rate(study):
    study(512, "strong", restart_seconds=2.0)
    assert column("samples_per_second") == pytest.approx([1000, 2000], rel=1e-3)


@pytest.mark.parametrize(
    ("mode", "options", "hours"),
    [
        ("weak", "--ranks-per-node 4 --samples 3.6e8", 25),
        ("strong", "--ranks-per-node 4 --samples 3.6e8", 25),
        ("weak", "--ranks-per-node 4 --epochs 36000", 10 * 1.437 / 4),
        ("weak", "--ranks-per-node 2 --epochs 360 --samples-per-epoch 1e6", 50),
    ],
)
def test_other_sizes_and_data_keep_the_cost_of_a_sample(study, mode, options, hours):
    study(320, mode)
    assert requested_hours(options) == pytest.approx(hours, rel=0.01)


def test_the_page_names_short_batches(study):
    study(512)
    assert "With 2 ranks, the mean step had 718 samples of a batch of 1,024" in Path("s/report.md").read_text()


def test_the_page_says_if_an_old_record_does_not_tell_the_samples(study):
    study(512, is_old=True)
    for path in Path("s/runs").glob("*/summary.json"):
        summary = json.loads(path.read_text())
        path.write_text(json.dumps(summary | {"samples_per_second": 3 * summary["samples_per_second"]}))
    assert commands.ask_old(parse(["report", "s"])) == 0
    assert "so full batches are assumed" in Path("s/report.md").read_text()


def test_the_summary_tells_the_samples_of_each_step():
    summary = {"step_samples": {"usual": 8, "others": {"-4": 3, "-1": 3}}}
    assert samples_of_steps(summary, 3).tolist() == [8, 8, 3]
    assert samples_of_steps({"step_samples": {"usual": 0, "others": {}}}, 3) is None
