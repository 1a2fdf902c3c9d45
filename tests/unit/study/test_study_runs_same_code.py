"""A study keeps to one program."""

import math
import os
import signal
import time
from pathlib import Path

import pytest
from made_runs import MadeRuns

from hpctrain.errors import InputError
from hpctrain.run_dir.code_record import CodeRecord, summary_entry
from hpctrain.study.report import write
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.proposal import paragraph
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import ExistingStudy, parse
from hpctrain.study.runs.study_plan import read_plan

STUDY = ("model.engine=numpy", "--mode", "strong", "--repeats", "1", "--launcher", "mpirun -n {ranks}", "--out", "s")


@pytest.fixture(autouse=True)
def reports(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(write, "write_report", lambda study, out: written.append(study))
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text("WIDTH = 8\n")
    return written


def with_code(summary):
    code = CodeRecord()
    code.add("net", Path("net.py"), Path("net.py").read_bytes())
    return {**summary, "code": summary_entry([code], launch_time=math.inf)}


def study(*arguments, change=with_code):
    asked = parse(arguments)
    command = commands.ask_old if isinstance(asked, ExistingStudy) else commands.run_new
    return command(asked, MadeRuns(change))


def test_further_sizes_are_refused_after_an_edit_and_the_plan_stays():
    study(*STUDY, "--ranks", "1")
    plan = Path("s/study.json").read_text()
    Path("net.py").write_text("WIDTH = 4\n")
    with pytest.raises(InputError, match=r"edited net\.py since 1 run in s .* --mix-code"):
        study(*STUDY, "--ranks", "1,2")
    assert Path("s/study.json").read_text() == plan
    assert study(*STUDY, "--ranks", "1") == 0  # nothing is left to run


@pytest.mark.parametrize("command", [(*STUDY, "--ranks", "1"), ("continue", "s")])
def test_a_finished_study_that_is_repeated_names_an_edit(command, capsys):
    study(*STUDY, "--ranks", "1")
    assert study(*command) == 0
    assert "edited" not in capsys.readouterr().err
    Path("net.py").write_text("WIDTH = 4\n")
    assert study(*command) == 0
    assert "you have edited net.py since the runs in s. Nothing is measured again" in capsys.readouterr().err


def test_the_report_names_a_mix_that_was_asked_for(reports, capsys):
    study(*STUDY, "--ranks", "1")
    Path("net.py").write_text("WIDTH = 4\n")
    assert study(*STUDY, "--ranks", "1,2", "--mix-code") == 0
    assert reports[-1].mixed_code.startswith(
        "The runs are not of one program: 1 run of 2 (ranks: 2) had another net.py"
    )
    assert reports[-1].mixed_code in capsys.readouterr().out
    assert "Files of the program changed between our runs" in paragraph(Findings.of(reports[-1]))
    assert study("request", "s", "--steps", "1000") == 0
    assert "Files of the program changed between our runs" in " ".join(capsys.readouterr().out.split())


def test_an_edit_during_a_study_stops_it_until_it_is_undone(reports):
    def edit_after_the_run(summary):
        summary = with_code(summary)
        Path("net.py").write_text("WIDTH = 4\n")
        return summary

    with pytest.raises(InputError, match=r"edited net\.py"):
        study(*STUDY, "--ranks", "1,2", change=edit_after_the_run)
    Path("net.py").write_text("WIDTH = 8  # as it was\n")
    assert study("continue", "s") == 0
    assert not reports[-1].mixed_code


@pytest.mark.parametrize(("edit_time", "is_edited"), [(-200, False), (-50, True), (50, False)])
def test_a_study_without_records_is_extended_and_names_files_that_changed_between_runs(reports, edit_time, is_edited):
    study(*STUDY, "--ranks", "1", change=lambda summary: summary)
    os.utime(next(Path("s").rglob("summary.json")), (0, time.time() - 100))
    os.utime("net.py", (0, time.time() + edit_time))
    assert study(*STUDY, "--ranks", "1,2") == 0
    assert ("net.py changed after 1 run of 2" in reports[-1].mixed_code) == is_edited


def test_a_larger_size_keeps_the_threads_of_the_study(monkeypatch, capsys):
    monkeypatch.setattr("hpctrain.study.runs.launch.allocated_cores", lambda: 8)
    study(*STUDY, "--ranks", "1,2")
    assert study(*STUDY, "--ranks", "1,2,4") == 0
    assert all("run.threads=4" in run.settings for run in read_plan(Path("s")).runs)
    assert "4 ranks will share 8 cores among 16 threads" in capsys.readouterr().err
