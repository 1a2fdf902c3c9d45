"""Studies of scripts, with a launcher that writes what a script with `Run` would have left."""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from made_runs import write_run

from hpctrain.errors import InputError
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import script_settings
from hpctrain.study.report import write
from hpctrain.study.report.answer import key_numbers
from hpctrain.study.report.caveats import caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.proposal import paragraph
from hpctrain.study.report.tables import of_mode
from hpctrain.study.results import Study
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import ExistingStudy, parse
from hpctrain.study.runs.launch import command_of, launch
from hpctrain.study.runs.study_plan import read_plan

SMALL = ("--ranks", "1,2", "--repeats", "1", "--steps", "40", "--launcher", "mpirun -n {ranks}", "run.threads=1")
FORMAT_2 = """{"format": 2, "name": "rain", "job": "", "ranks_per_node": 0, "launcher": "", "python": "python",
"folder": ".", "target": "", "forecast": {"modes": [], "link": "", "ranks_per_node": 0, "largest": 65536},
"command": "", "script": ["rain.py", "--lr", "3e-4"], "runs": [{"variant": "", "mode": "strong", "ranks": 2, "nodes": 1,
"repeat": 0, "batch_size": 0, "settings": ["run.seed=0"], "directory": "runs/strong-2-ranks-1", "max_steps": 0}]}"""


@pytest.fixture(autouse=True)
def reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Study]]:
    written: list[Study] = []
    monkeypatch.setattr(write, "write_report", lambda study, out: written.append(study))
    monkeypatch.chdir(tmp_path)
    Path("rain.py").write_text("from hpctrain import Run\n")
    Path("task.py").write_text("from hpctrain import fit\n")
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    yield written
    for number, handler in before.items():
        signal.signal(number, handler)


def study(*arguments: str, batch: Callable[[int], int] = lambda ranks: 64) -> list[str]:
    """Returns the commands that it has run."""
    started = []

    def start(command: str, log: Path) -> int:
        started.append(command)
        _, _, ranks, _, variable, *_ = shlex.split(command)
        settings = shlex.split(variable.removeprefix("HPCTRAIN_SETTINGS="))
        summary, given = write_run(settings, int(ranks)), script_settings(settings)
        summary |= {"batch_size": batch(int(ranks)), "epochs": 0, "final": {"rmse": 0.5, "train_loss": 1.0}}
        Path(given.run.dir, "job.json").write_text(json.dumps(script_record(given.tables(), ["rain.py"])))
        Path(given.run.dir, "summary.json").write_text(json.dumps(summary))
        with Path(given.run.dir, "metrics.jsonl").open("a") as metrics:
            metrics.write('{"step": 40, "rmse": 0.5}\n')
        return launch("true", log)

    asked = parse(arguments)
    assert (commands.ask_old(asked, start) if isinstance(asked, ExistingStudy) else commands.run_new(asked, start)) == 0
    return started


def test_the_report_has_what_was_measured_and_nothing_of_a_job(reports: list[Study]) -> None:
    first, _ = study(*SMALL, "--target", "rmse<=0.6", "--", "rain.py", "--lr", "3e-4")
    *_, settings, seed, _ = shlex.split(first.partition(" -X ")[0])
    assert settings.endswith("run.dir=runs/rain/study/runs/strong-1-ranks-1")
    assert seed.startswith("PYTHONHASHSEED=")
    assert first.endswith("journal-1 -X hpctrain_ranks=1 -X hpctrain_variable=HPCTRAIN_SETTINGS rain.py --lr 3e-4")
    assert "training.max_steps=40" in first
    found = Findings.of(reports[-1])
    assert found.study.description[-1] == "strategy: all_reduce"
    tables = {table.title: table for table in of_mode(found, found.modes[0])}
    assert [*tables] == ["Measured, relative to 1 rank", "Where a step's time goes", "What runs have learned"]
    assert tables["What runs have learned"].head == ("ranks", "rmse")
    assert "Reaching rmse<=0.6 costs" in paragraph(found)


def test_a_batch_in_proportion_to_the_ranks_is_weak_scaling(reports: list[Study]) -> None:
    study(*SMALL, "--", "rain.py", batch=lambda ranks: 16 * ranks)
    assert "In weak scaling, with 16 samples per rank" in paragraph(Findings.of(reports[-1]))
    assert "strong," not in Path("runs/rain/study/results.csv").read_text()


def test_without_a_loader_there_are_no_samples(reports: list[Study]) -> None:
    study(*SMALL, "--", "rain.py", batch=lambda ranks: 0)
    found = Findings.of(reports[-1])
    one, two = found.series[0].worlds
    assert found.main.gain(two).value == pytest.approx(one.seconds.value / two.seconds.value)
    assert "samples are not known" in next(caveats(found)).warning
    assert "samples a second" not in [number.what for number in key_numbers(found)]


def test_it_is_continued_from_anywhere_and_not_mixed_with_another(monkeypatch: pytest.MonkeyPatch) -> None:
    study(*SMALL, "--", "rain.py")
    assert len(study(*SMALL, "--repeats", "2", "--", "rain.py")) == 2
    with pytest.raises(InputError, match=r"the script is 'rain\.py --lr 1', and was 'rain\.py'"):
        study(*SMALL, "--", "rain.py", "--lr", "1")
    with pytest.raises(InputError, match=r"training\.max_steps is '9', and was '40'"):
        study(*SMALL, "--steps", "9", "--", "rain.py")
    Path("runs/rain/study/runs/strong-2-ranks-1/summary.json").unlink()
    monkeypatch.chdir("runs")
    (again,) = study("continue", "rain/study")
    assert again.startswith("mpirun -n 2 ")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--mode weak -- rain.py", "--mode weak cannot set the batch"),
        ("--mode weak -- task.py", "add training.batch_per_rank=N"),
        ("--compare parallel.strategy=all_reduce,gossip -- rain.py", "parallel.strategy only works in jobs"),
        ("parallel.tensor=2 -- task.py", "--ranks 1: "),
        ("--target rmse=1 -- rain.py", "METRIC<=VALUE"),
        ("run.dir=x -- rain.py", "a study sets it"),
        ("-- other.py", "other.py is not found"),
    ],
)
def test_what_cannot_work_is_refused_before_any_run(words: str, message: str) -> None:
    with pytest.raises(InputError, match=message):
        study(*SMALL, *words.split())
    assert not Path("runs").exists()


def test_a_script_without_a_run_is_started_once() -> None:
    with pytest.raises(InputError, match=r"ended without opening a hpctrain\.Run"):
        commands.run_new(parse([*SMALL, "--", "rain.py"]), lambda command, log: launch("true", log))
    assert len([*Path("runs/rain/study/logs").iterdir()]) == 1


def test_a_plan_of_format_2_whose_ranks_need_no_mpi() -> None:
    Path("study.json").write_text(FORMAT_2)
    plan = read_plan(Path())
    assert command_of(plan, plan.runs[0], Path("out")) == (
        "env 'HPCTRAIN_SETTINGS=run.seed=0 run.dir=out/runs/strong-2-ranks-1' PYTHONHASHSEED=0 "
        "python -m hpctrain.local -n 2 rain.py --lr 3e-4"
    )
