"""`study import`, and the commands that read its result."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.study.report import write
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.runs.study_plan import read_plan
from hpctrain.study.runs.timings import Timing, read_timings, runs_of

HEADER = "ranks,ranks_per_node,global_batch,step_seconds\n"
CLEAN = f"{HEADER}8,4,512,1.5\n16,4,1024,1.75\n"
FORMAT_4 = """{"format": 4, "name": "a", "job": "", "ranks_per_node": 0, "launcher": "", "python": "", "folder": "",
"target": "", "forecast": {"modes": [], "link": "", "ranks_per_node": 0, "largest": 65536}, "command": "", "runs": [],
"timings": [{"ranks": 8, "ranks_per_node": 4, "global_batch": 512, "step_seconds": 1.5, "variant": "",
"device": "A100"}]}"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(write, "write_report", lambda study, out: None)
    monkeypatch.chdir(tmp_path)


def table(text, encoding="utf-8"):
    Path("t.csv").write_bytes(text.encode(encoding))
    return Path("t.csv")


def imported(text, *options):
    return commands.import_timings(parse(["import", str(table(text)), "--out", "s", *options]))


def ask(line):
    return commands.ask_old(parse(line.split()))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (CLEAN.replace("\n", "\r\n"), "utf-8-sig"),
        (CLEAN.replace(",", "\t"), "utf-16"),
        (CLEAN.replace(",", ";").replace(".", ",").replace("1024", "1.024"), "utf-8"),
        (f'Our runs, May\n\n{HEADER}8,4,512,1.5\n,,,\n{HEADER}# again\n16.0, 4,"1,024",175e-2', "utf-8"),
        ("Step seconds,note,Global batch,Ranks per node,RANKS\n1.5,é,512,4,8\n1.75,,1024,4,16\n", "utf-8"),
    ],
)
def test_a_table_as_people_save_it_gives_the_clean_result(text, encoding):
    assert read_timings(table(text, encoding)) == (Timing(8, 4, 512, 1.5), Timing(16, 4, 1024, 1.75))


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("32,4,2048,nan", 'step_seconds is "nan"'),
        ("32,4,2048,12 ms", "without a unit"),
        ("32,4,2048,0", "above 0"),
        ("32,4,2048", 'step_seconds is ""'),
        ("32,4,2048,1,5", "it has 5 cells"),
        ("2.5,4,2048,1", "whole number"),
        ("32,2,2048,1", "other rows have 4"),
        ("16,4,77,1", "neither the global batch"),
    ],
)
def test_a_bad_row_is_named_and_nothing_is_written(row, message):
    with pytest.raises(InputError, match=f"row 4: .*{message}"):
        imported(CLEAN + row)
    assert not Path("s").exists()


def test_the_batch_tells_the_mode_and_equal_rows_are_repeats():
    runs = runs_of(read_timings(table(f"{CLEAN}16,4,512,0.8\n16,4,512,0.9\n")))
    assert [(run.mode.value, run.nodes, run.repeat) for run in runs] == [
        *(("strong", 2, 0), ("strong", 4, 0), ("strong", 4, 1)),
        *(("weak", 2, 0), ("weak", 4, 0)),
    ]


def test_an_imported_study_has_a_forecast_a_grade_and_a_request(capsys):
    imported(f"{CLEAN}32,4,2048,2.0\n", "--device", "A100")
    capsys.readouterr()
    ask("forecast s --ranks 16,128 --json")
    measured, forecast = json.loads(capsys.readouterr().out)
    assert (measured["step_seconds"], measured["method"], forecast["method"]) == (1.75, "measured", "trend")
    assert (forecast["low"], forecast["step_seconds"]) == pytest.approx((2.0 / 1.02, 2.5))
    ask("grade s")
    assert "median error 0.0%, worst 0.0%, of 1 cases; 1 inside" in capsys.readouterr().out
    ask("request s --largest 32 --steps 14400 --gpus-per-node 4")
    text = " ".join(capsys.readouterr().out.split())
    assert "320 node-hours x 4 GPUs = 1,280" in text
    assert "We measured the time of a step on A100" in text
    for line, message in {"continue s": "no runs to continue", "forecast s --link hdr200 --ranks 64": "--link"}.items():
        with pytest.raises(InputError, match=message):
            ask(line)


def test_a_slow_repeat_is_charged_too(capsys):
    imported(f"{HEADER}8,4,512,0.4\n8,4,512,0.4\n8,4,512,1.0\n")
    ask("request s --largest 2 --steps 6000")
    assert "6,000 steps x 0.600 s = 1.00 h" in capsys.readouterr().out


def test_it_replaces_only_imported_timings():
    Path("s").mkdir()
    Path("s/notes.txt").touch()
    with pytest.raises(InputError, match="contains other files"):
        imported(CLEAN)
    Path("s/study.json").write_text(FORMAT_4)
    assert read_plan(Path("s")).timings == (Timing(8, 4, 512, 1.5, device="A100"),)
    imported(CLEAN)
    assert len(read_plan(Path("s")).timings) == 2


def test_it_needs_neither_torch_nor_mpi():
    program = f"""
import sys
sys.modules.update(torch=None, mpi4py=None)
from hpctrain.study.__main__ import main
sys.exit(main(["import", "{table(CLEAN)}", "--out", "s"]) or main(["request", "s", "--largest", "8", "--steps", "9"]))
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    assert "trend" in Path("s/report.html").read_text()
