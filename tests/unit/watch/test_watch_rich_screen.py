"""The screen fits the terminal, whatever the run and the terminal are, and says what matters."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from hpctrain.base.printable import printable
from hpctrain.comm.flight_log import NOBODY, OPEN, Record
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.watch.rank_states import RankState
from hpctrain.watch.rich_screen import headline, lines
from hpctrain.watch.snapshot import RunSnapshot

INFO = RunInfo("job", Path("r"), 4, 2, 1, "srun", "MPI", "cpu", "ring", "cnn", 10, "d", 64, 5, 400, 0, 1.0, ())
CALL = Record(7, 7, 40, NOBODY, 99.0, OPEN, "all_reduce", "sum", "float32", "0-3", "train.py:40")


def snapshot(steps: int = 100, info: RunInfo | None = INFO, **changes: Any) -> RunSnapshot:
    entries: list[dict[str, Any]] = [
        {
            "step": step,
            "loss": 10.0 / step,
            "accuracy": step / 100,
            "learning_rate": 0.01,
            "samples_per_second": 1234.0,
            "seconds": {"compute": 0.03, "communication": 0.01},
            "bytes_sent": 5_000_000,
        }
        for step in range(10, steps + 1, 10)
    ]
    entries += [{"step": step, "test_loss": 1.0, "test_accuracy": 0.5} for step in range(50, steps + 1, 50)]
    shares = [0.5, 0.1, 0.5, 0.5]
    ranks = [
        RankState(rank, f"n{rank // 2}", CALL if rank == 0 else None, 99.0, share, False)
        for rank, share in enumerate(shares)
    ]
    given = {"summary": None, "notes": [], "stall": "", "ranks": ranks, "now": 100.0, "heard": 99.5, **changes}
    return RunSnapshot(run_dir=RunDir(Path("runs/job/1")), info=info, lines=entries, **given)


def texts(shown: RunSnapshot, width: int = 100, height: int = 40) -> list[str]:
    return [line.plain.rstrip() for line in lines(shown, width, height)]


def test_a_run_on_its_way() -> None:
    screen = texts(snapshot())
    assert screen[0] == "job  running  step 100/400 (25%)  epoch 2/5  12.0 s left"
    assert screen[1] == "━" * 25 + "─" * 75
    assert screen[2:4] == ["4 ranks on 2 nodes, ring; cnn; cpu; srun", "runs/job/1"]
    assert screen[4] == "train: the batch of the last logged step; test: the last evaluation"
    assert screen[5].split("   ")[0] == "loss  train 0.1  test 1"
    assert "accuracy, %  train 100.0  test 50.0" in screen[5]
    assert "speed  1,234 samples/s  40 ms a step  learning rate 0.01  rank 0 has sent 5 MB" in screen
    assert "■ compute 75%  ■ communication 25%" in screen
    start = screen.index("ranks  rank 1 waits 10% of the time, the others 50%: they wait for it")
    assert screen[start + 1 :] == [
        "    1 n0 waits  10%  for 1.0 s in no call",
        "    0 n0 waits  50%  for 1.0 s in all_reduce(sum) of float32 x 10, call 7 of ranks 0-3, train.py:40",
        "    2 n1 waits  50%  for 1.0 s in no call",
        "    3 n1 waits  50%  for 1.0 s in no call",
    ]


def test_the_bar_of_sections_is_shared_out_over_the_width() -> None:
    (bar,) = [line for line in lines(snapshot(), 40, 40) if line.plain.startswith("█")]
    assert [(span.end - span.start, span.style) for span in bar.spans] == [(30, "blue"), (10, "dark_orange")]


def test_ranks_for_which_there_is_no_room_are_counted() -> None:
    ranks = [RankState(rank, "n", None, 99.0, 0.1 if rank == 70 else 0.5, False) for rank in range(80)]
    screen = texts(snapshot(ranks=ranks), height=30)
    assert len(screen) <= 30
    place = screen.index("ranks  rank 70 waits 10% of the time, the others 50%: they wait for it")
    assert screen[place + 1].startswith("   70 n waits  10%")
    assert screen[-1] == f"      and {80 - (len(screen) - place - 2)} ranks more"


def test_stalls_notes_and_errors_are_told() -> None:
    failed = {"status": "failed", "error": "rank 3: ValueError: it\nis so"}
    screen = texts(snapshot(summary=failed, notes=["a", "b", "c"], stall="12:01:07 rank 0 has waited"))
    assert screen[-4:] == [
        "stall  12:01:07 rank 0 has waited",
        "note   b",
        "note   c",
        "error  rank 3: ValueError: it is so",
    ]
    assert screen[0] == "job  failed  step 100/400 (25%)  epoch 2/5"


def test_words_from_the_files_are_text() -> None:
    name = "[red]Größe\x1b[2J\r\u202e\udcff"
    info = replace(INFO, name=name, model=name)
    shown = snapshot(info=info, notes=[name], stall=name, ranks=[RankState(0, name, CALL, 99.0, 0.5, False)])
    screen = "\n".join(texts(replace(shown, run_dir=RunDir(Path(name))), 200))
    assert screen.count(r"[red]Größe\x1b[2J\r\u202e\xff") == 6
    assert printable(screen) == screen


def test_a_terminal_without_unicode_gets_curves_of_stars() -> None:
    screen = [line.plain for line in lines(snapshot(notes=["Größe"]), 60, 40, "ascii")]
    assert all(line.isascii() and len(line) <= 60 for line in screen)
    assert screen[1] == "=" * 15 + "-" * 45
    assert screen[-1] == r"note   Gr\xf6\xdfe"
    assert "***" in "".join(screen)


def test_headlines() -> None:
    assert headline(snapshot(info=None, steps=0, ranks=[], heard=0.0)) == "1  not begun"
    assert headline(snapshot(now=500.0)).startswith("job  silent for 6 min 40 s  step 100/400")
    assert headline(snapshot(steps=400, summary={"status": "completed"})) == (
        "job  completed  step 400/400 (100%)  epoch 5/5"
    )
    waiting = texts(snapshot(info=None, steps=0, ranks=[], heard=0.0))
    assert waiting == ["1  not begun", "runs/job/1", "", "waits for it to begin"]


@given(
    st.integers(20, 200),
    st.integers(12, 60),
    st.integers(0, 400),
    st.booleans(),
    st.integers(0, 30),
    st.sampled_from([None, {"status": "completed"}, {"status": "failed", "error": "x" * 300}]),
    st.lists(st.text(max_size=150), max_size=4),
)
def test_it_fits(
    width: int, height: int, steps: int, began: bool, ranks: int, summary: dict[str, str] | None, notes: list[str]
) -> None:
    states = [RankState(rank, "host" * 9, CALL, 99.0, None if rank % 3 else 0.5, False) for rank in range(ranks)]
    shown = snapshot(steps, INFO if began else None, ranks=states, summary=summary, notes=notes)
    screen = lines(shown, width, height)
    assert len(screen) <= height
    for line in screen:
        assert cell_len(line.plain) <= width
        assert "\n" not in line.plain


def test_a_script_without_totals_loss_samples_and_learning_rate() -> None:
    info = replace(INFO, total_steps=0, epochs=0, strategy="", model="", how_to_continue="the same command")
    of_step = {"loss": None, "learning_rate": None, "samples_per_second": None, "seconds": {"compute": 0.5}}
    entries = [{"step": 10, **of_step, "data": 2.0, "physics": 3.0}, {"step": 10, "epoch": 0, "rmse": 0.25}]
    screen = texts(replace(snapshot(info=info), lines=entries))
    assert screen[:2] == ["job  running  step 10", "4 ranks on 2 nodes; cpu; srun"]
    assert screen[4].split() == ["rmse", "logged", "0.25", "data", "train", "2"]
    assert "physics  train 3" in screen
    assert "speed  500 ms a step" in screen
