"""`make reproduce` reports a miss as a miss, refuses other data, and checks that its kill and its stops took place."""

from __future__ import annotations

import gzip
import json
import math
import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness import result_files
from benchmarks.harness.page import markdown
from benchmarks.reproduce import __main__ as command
from benchmarks.reproduce import data, fashion_mnist, llm_c, nanogpt, runs, summary
from benchmarks.reproduce.comparison import Comparison

SERIES = Comparison("losses", "2 stages", published=(2.0, 1.0), ours=(2.004, 1.001), tolerance=0.01, decimals=3)


@pytest.fixture(autouse=True)
def no_launches(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(result_files, "describe_machine", lambda: {"CPU": "any"})
    monkeypatch.setattr(runs, "train", lambda *_, **__: pytest.fail("a run was started"))
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)  # `result_files` sets its own


def write_run(run_dir: Path, metrics: dict[str, Any], **run_summary: Any) -> Path:
    run_dir.mkdir(exist_ok=True)
    (run_dir / "metrics.jsonl").write_text(json.dumps(metrics) + "\n")
    (run_dir / "summary.json").write_text(json.dumps(run_summary))
    return run_dir


@pytest.mark.parametrize("ours", [(2.02, 1.0), (2.0, 0.98), (2.0, math.nan), (2.0,), (2.0, 1.0, 1.0), ()])
def test_one_wrong_or_missing_figure_is_a_miss(ours: Sequence[float]) -> None:
    missed = replace(SERIES, ours=ours)
    assert summary.table_of([missed])[1][-1] == "MISS"
    assert [row[1] for row in missed.details()] == ["published", "2.000", "1.000"]


def test_the_table_has_the_last_figure_and_the_largest_difference() -> None:
    assert summary.table_of([SERIES])[1] == ["losses", "2 stages", "1.0", "1.001", "0.004", "0.01", "matches"]


def test_the_table_knows_all_parts() -> None:
    assert tuple(command.PARTS) == summary.PARTS


@pytest.mark.parametrize(
    ("loss", "code", "verdict"), [(1.89, 0, "matches"), (1.95, 1, "MISS"), (None, 1, "MISS"), ("fails", 3, "MISS")]
)
def test_the_verdict_is_written_printed_and_the_exit_code(
    loss: object, code: int, verdict: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    def train(_: str, run_dir: Path, *__: object) -> None:
        if loss == "fails":
            raise runs.RunError("the run ended with exit code 1, not 0")
        write_run(run_dir, {"estimated_loss": loss, "validation_loss": 1.88, "standard_error": 0.02})

    monkeypatch.setattr(runs, "train", train)
    monkeypatch.setattr(nanogpt, "check_data", lambda _: None)
    assert command.main(["nanogpt", "--shakespeare", "input.txt", "--results", str(tmp_path)]) == code
    table = summary.table(tmp_path / "reproduce")
    assert len(table) == 3
    assert table[1][-1] == verdict
    page = (tmp_path / "reproduce" / "result-nanogpt.md").read_text()
    assert markdown(table) in page
    assert "## Measured on" in page
    assert verdict in capsys.readouterr().out.splitlines()[-2]


# Named, because gzip writes the time into its bytes, and all workers of pytest must collect the same names.
@pytest.mark.parametrize(
    "content",
    [None, b"other data", gzip.compress(b"other data"), gzip.compress(b"cut")[:-9]],
    ids=["missing", "not compressed", "other data", "cut"],
)
def test_missing_or_wrong_data_are_refused_before_any_run(content: bytes | None, tmp_path: Path, capsys: Any) -> None:
    if content is not None:
        for name in ("input.txt", *data.FASHION_MNIST_SHA256):
            (tmp_path / name).write_bytes(content)
    paths = ["--shakespeare", str(tmp_path / "input.txt"), "--fashion-mnist", str(tmp_path)]
    assert command.main([*command.PARTS, *paths, "--results", str(tmp_path / "results")]) == 2
    about_text, about_images = capsys.readouterr().err.splitlines()
    assert "karpathy/char-rnn" in about_text
    assert "dataset-fashion-mnist" in about_images
    assert not (tmp_path / "results").exists()


def test_without_a_path_it_says_where_to_get_the_text(capsys: Any) -> None:
    assert command.main(["llm_c"]) == 2
    assert "SHAKESPEARE=input.txt" in capsys.readouterr().err


def write_restarted_run(run_dir: Path, failed_after: list[int], first_step: int) -> Path:
    (run_dir / "restarts.json").write_text(json.dumps({"restarts": [{"step": step} for step in failed_after]}))
    return write_run(run_dir, {"first_step": first_step})


def test_a_recovery_says_where_it_resumed(tmp_path: Path) -> None:
    assert llm_c.check_recovery(write_restarted_run(tmp_path, [6], 6)).endswith("with step 6")


@pytest.mark.parametrize(("failed_after", "first_step"), [([], 1), ([5], 6), ([6, 8], 6), ([6], 1)])
def test_a_run_that_was_not_killed_or_began_again_is_no_recovery(
    failed_after: list[int], first_step: int, tmp_path: Path
) -> None:
    with pytest.raises(runs.RunError):
        llm_c.check_recovery(write_restarted_run(tmp_path, failed_after, first_step))


@pytest.mark.parametrize(("ranks", "first_step"), [(2, 3001), (3, 1)])
def test_a_start_on_the_same_ranks_or_from_the_beginning_is_no_resume(
    ranks: int, first_step: int, tmp_path: Path
) -> None:
    write_run(tmp_path, {"first_step": first_step}, world_size=ranks, steps=4000)
    with pytest.raises(runs.RunError):
        fashion_mnist.check_start(tmp_path, 3, 3001)


def test_a_layout_without_a_result_is_a_miss() -> None:
    _, *rows = summary.table_of([replace(SERIES, layout="2 shards", ours=[]), SERIES])
    assert [(row[1], row[-1]) for row in rows] == [("2 shards", "MISS"), ("2 stages", "matches")]
