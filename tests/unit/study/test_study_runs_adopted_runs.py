"""Studies of unchanged scripts, with a launcher that writes what such a script would have left."""

import json
import shlex
import signal
from pathlib import Path

import numpy as np
import pytest
from made_runs import with_steps_of, write_run

from hpctrain.base.notes import warning
from hpctrain.errors import InputError
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import script_settings
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.study.report import write
from hpctrain.study.report.answer import answer, key_numbers
from hpctrain.study.report.caveats import caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.proposal import paragraph
from hpctrain.study.report.tables import of_mode
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.launch import command_of, launch
from hpctrain.study.runs.study_plan import read_plan

OUT = Path("out")
FORMAT_3 = """{"format": 3, "name": "rain", "job": "", "ranks_per_node": 0, "launcher": "", "python": "python",
"folder": ".", "target": "", "forecast": {"modes": [], "link": "", "ranks_per_node": 0, "largest": 65536},
"command": "", "script": ["rain.py"], "rank_words": ["-m", "hpctrain.adopt", "rain.py"], "samples_per_rank": 8,
"samples_per_step": 0, "runs": [{"variant": "", "mode": "strong", "ranks": 2, "nodes": 1, "repeat": 0, "batch_size": 0,
"settings": [], "directory": "runs/strong-2-ranks-1", "max_steps": 0}]}"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(write, "write_report", lambda study, out: None)
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


def plant(folder, parts):
    """`parts`: each rank's seconds of reading, computing and communicating. Returns the profiled steps."""
    data, compute, communication = np.array(parts, float).T
    sections = dict.fromkeys(("compute", "communication", "optimizer"), 0 * data)
    sections |= {"data": data, "other": compute + communication}
    np.savez(folder / "steps.npz", **{name: np.tile(seconds, (8, 1)) for name, seconds in sections.items()})
    slowed = {"seconds": 1.2 * sections["other"].mean(), "communication": [*(1.2 * communication)]}
    with_save = {"seconds": 100, "communication": [0, 99][: len(parts)]}
    return [{"step": 38, **slowed}, {"step": 39, **with_save}, {"step": 40, **slowed}]


def study(options="", batches=(8, 16), planted=(), **facts):
    """A step takes 0.1 s on one rank and 0.125 s on two."""

    def start(command, log):
        _, _, ranks, _, variable, *_ = shlex.split(command)
        settings = shlex.split(variable.removeprefix("HPCTRAIN_SETTINGS="))
        given = script_settings(settings)
        summary = write_run(settings, int(ranks))
        summary |= {"trainer": "torch", "backend": "gloo", "earlier_steps": 0, "bytes_sent": []}
        summary |= {"batch_size": batches[int(ranks) - 1], **facts}
        with_steps_of(0.1 if ranks == "1" else 0.125, Path(given.run.dir))
        if planted and (parts := planted[int(ranks) - 1]):
            summary["profiled_steps"] = plant(Path(given.run.dir), parts)
        Path(given.run.dir, "job.json").write_text(json.dumps(script_record(given.tables(), ["train.py"])))
        Path(given.run.dir, "summary.json").write_text(json.dumps(summary))
        return launch("true", log)

    line = f"--ranks 1,2 --repeats 1 --steps 40 --launcher 'mpirun -n {{ranks}}' --out out {options} -- train.py"
    commands.run_new(parse(shlex.split(line)), start)
    return Findings.of(collect(read_plan(OUT), OUT))


@pytest.mark.parametrize(
    ("options", "batches", "mode", "efficiency"),
    [
        ("", (8, 16), "weak", 0.8),
        ("--mode strong --mode weak", (8, 15), "weak", 0.75),
        ("--mode weak", (8, 8), "strong", 0.4),
        ("--samples-per-step 5", (8, 16), "strong", 0.4),
    ],
)
def test_the_samples_decide_on_the_mode(options, batches, mode, efficiency):
    (series,) = study(options, batches).series
    assert (series.mode.value, series.at(2).completed) == (mode, 1)
    assert series.at(2).efficiency.value == pytest.approx(efficiency)


def test_the_page_says_that_full_batches_are_assumed():
    assert any("run.loader, so full batches are assumed" in caveat.warning for caveat in caveats(study()))


ALONE = [(0, 4, 0)]


@pytest.mark.parametrize(
    ("batch", "ranks", "parts", "cause", "words"),
    [
        (16, [(3, 4, 1)] * 2, (3, 4, 1, 0), "reading", "more workers"),
        (16, [(0, 4, 3)] * 2, (0, 4, 3, 0), "communication", "compress"),
        (16, [(0, 4, 5), (0, 8, 1)], (0, 6, 1, 2), "a slow rank", "Rank 1 on n0"),
        (16, [(4, 4, 1), (0, 4, 5)], (2, 4, 1, 2), "a slow rank", "more waiting for data"),
        (16, [(0, 7, 1)] * 2, (0, 7, 1, 0), "contention", "cores of its own"),
        (8, [(0, 6, 1)] * 2, (0, 6, 1, 0), "contention", "cores of its own"),
        (8, [(0, 4, 1)] * 2, (0, 4, 1, 0), "too small a batch", "weak scaling would show"),
    ],
)
def test_a_planted_cause_is_named(batch, ranks, parts, cause, words):
    findings = study(batches=(8, batch), planted=(ALONE, ranks))
    run, (remedy,) = findings.study.runs[1], findings.study.remedies
    assert (run.data, run.compute, run.communication, run.waiting) == pytest.approx(parts)
    assert remedy.cause == cause
    assert words in remedy.text
    assert "Where a step's time goes" in [table.title for table in of_mode(findings, findings.modes[0])]


@pytest.mark.parametrize("planted", [(), ([(0, 0.1, 0)], None)])
def test_no_time_is_attributed_if_a_run_has_no_profile(planted):
    findings = study(planted=planted)
    assert [run.compute for run in findings.study.runs] == [None, None]
    assert "Steps are not split" in " ".join(findings.study.notes)
    measured, *others = of_mode(findings, findings.modes[0])
    assert "sent per step" not in measured.head
    assert "Where a step's time goes" not in [table.title for table in others]
    assert "torch.distributed (gloo)" in paragraph(findings)
    assert "largest loss" not in paragraph(findings)


def test_a_script_is_forecast_by_the_trend():
    (weak,) = study("--forecast weak").study.forecasts[""]
    assert [point.seconds.value for point in weak.points[:4]] == pytest.approx([0.1, 0.125, 0.15, 0.175])


def test_unknown_samples_are_asked_for_after_one_run_which_is_kept(capsys):
    for _ in range(2):
        with pytest.raises(InputError, match="--samples-per-rank N"):
            study(batches=(0, 0))
    findings = study("--samples-per-rank 5", (0, 0))
    assert "1 of 2 runs are there" in capsys.readouterr().out
    assert [run.samples_per_second for run in findings.study.runs] == pytest.approx([50, 80])


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({"steps": 9}, "ended before --steps, after as few as 9"),
        ({"timed_steps": 2}, "failed: the script has ended after 2 steps"),
        ({"earlier_steps": 40}, "resumed from its own files"),
        ({"backend": ""}, "the speed-up means nothing"),
    ],
)
def test_what_is_unusual_is_said(capsys, facts, message):
    study(**facts)
    assert message in capsys.readouterr().out


def test_ranks_that_train_apart_do_not_scale(capsys):
    findings = study("--forecast weak", weights_without_messages="different")
    assert "warning: The ranks exchanged no gradients" in capsys.readouterr().out
    assert answer(findings) == ["Weak scaling: unknown, because the ranks exchanged no gradients."]
    assert "exchanged no gradients" in paragraph(findings)
    assert "efficiency" not in paragraph(findings) + str(key_numbers(findings))


@pytest.mark.parametrize("weights", ["equal", "averaged"])
def test_ranks_that_communicate_without_torch_are_not_accused(capsys, weights):
    findings = study(backend="", weights_without_messages=weights)
    printed = capsys.readouterr().out
    assert "a model of its own" not in printed
    assert ("as with Horovod" in printed) == (weights == "equal")
    assert "efficiency of 80%" in paragraph(findings)


def test_a_warning_of_the_run_on_its_weights_reaches_the_page():
    study()
    log = RunDir(OUT / read_plan(OUT).runs[1].directory).rank_log(0)
    log.parent.mkdir()
    log.write_text(f"2026-11-21 10:15:40.001+01:00 WARNING note: {warning('replicas-other-weights', 'x').labelled}\n")
    assert "exchanged no gradients" in paragraph(Findings.of(collect(read_plan(OUT), OUT)))


def test_a_script_without_steps_is_started_once():
    with pytest.raises(InputError, match="starts from scratch"):
        study(steps=0, timed_steps=0)
    assert len([*(OUT / "logs").iterdir()]) == 1


def test_arguments_get_the_size_of_their_run(capsys):
    line = "--ranks 6 --ranks-per-node 3 --launcher start{ranks} --dry-run -- train.py {nodes}x{ranks_per_node}={ranks}"
    commands.run_new(parse([*line.split(), "a=${nodes}"]))
    lines = capsys.readouterr().out
    assert "train.py 2x3=6 " in lines
    assert "a=${nodes}" in lines


@pytest.mark.parametrize(("more", "is_adopted"), [("", True), ("hpctrain.Run('a')", False)])
def test_the_backend_alone_leaves_a_script_unchanged(capsys, more, is_adopted):
    Path("train.py").write_text(f"import hpctrain.compat.torch_distributed\n{more}")
    commands.run_new(parse(["--ranks", "1", "--dry-run", "--", "train.py"]))
    assert ("hpctrain.adopt" in capsys.readouterr().out) == is_adopted


def test_a_plan_of_format_3():
    Path("study.json").write_text(FORMAT_3)
    plan = read_plan(Path())
    assert plan.samples_per_rank == 8
    assert command_of(plan, plan.runs[0], OUT).endswith("hpctrain.local -n 2 -m hpctrain.adopt rain.py")
