"""Results are written as they come and added to; only a complete run replaces the kept one."""

from __future__ import annotations

import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from benchmarks.harness import arguments, result_files
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

REPORT = Report("made_up", "How long?", "ms", {"times a": {"b": ["a"]}}, ["a", "b"], environment={"peer x": "X 1.0"})


@pytest.fixture(autouse=True)
def _in_tmp_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """A kept result in kept/, runs in latest/, and a machine that is not asked for its MPI."""
    monkeypatch.setattr(result_files, "describe_machine", lambda: {"cores": 2})
    monkeypatch.setattr(result_files, "KEPT", tmp_path / "kept")
    monkeypatch.setattr(arguments, "LATEST", tmp_path / "latest")
    (tmp_path / "kept" / "made_up").mkdir(parents=True)
    (tmp_path / "kept" / "made_up" / "result.md").write_text("earlier")
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def run(samples: Iterable[Sample], *options: str) -> None:
    publish(samples, REPORT, arguments.parser(None, repeats=3).parse_args(options))


def turn(ranks: int, *repeats: int) -> list[Sample]:
    """One of "a" and one of "b", which takes twice as long, in each repeat."""
    costs = {"a": 0.5, "b": 1.0}
    return [Sample({"ranks": ranks}, name, n, cost * (n + 1)) for n in repeats for name, cost in costs.items()]


def samples(folder: Path) -> list[Sample]:
    return list(read_samples(folder / "made_up" / "result.jsonl"))


def page(folder: Path) -> str:
    return (folder / "made_up" / "result.md").read_text()


def test_a_run_writes_its_samples_and_their_page(tmp_path: Path) -> None:
    run(turn(2, 0, 1))
    assert samples(tmp_path / "latest") == turn(2, 0, 1)
    written = page(tmp_path / "latest")
    assert "| 2 | 750 | 1500 | a | b |" in written
    assert "| 2 | b | 1500 | 1250 to 1750 | 2.00 (2.00 to 2.00) | worst |" in written
    assert written.endswith("- command: `python -m benchmarks.made_up`\n- cores: 2\n- peer x: X 1.0\n")


def test_a_run_replaces_the_kept_result_only_with_keep(tmp_path: Path) -> None:
    run(turn(2, 0))
    assert page(tmp_path / "kept") == "earlier"
    assert samples(tmp_path / "latest") == turn(2, 0)
    run(turn(4, 0), "--repeats", "1", "--keep")
    assert samples(tmp_path / "kept") == turn(4, 0)


def test_a_variant_is_kept_beside_the_result(tmp_path: Path) -> None:
    run(turn(2, 0), "--variant", "slow", "--keep")
    names = {path.name for path in (tmp_path / "kept" / "made_up").iterdir()}
    assert names == {"result.md", "result-slow.md", "result-slow.jsonl"}
    assert page(tmp_path / "kept") == "earlier"


def test_the_command_on_the_page_has_no_absolute_path(tmp_path: Path) -> None:
    run(turn(2, 0), "--results", str(tmp_path / "other"))
    assert "`python -m benchmarks.made_up --results PATH`" in page(tmp_path / "other")


def test_added_repeats_are_numbered_on_case_by_case(tmp_path: Path) -> None:
    run(turn(2, 0, 1))
    run([*turn(2, 0), *turn(4, 0)], "--add")
    assert [(sample.case["ranks"], sample.repeat) for sample in samples(tmp_path / "latest")] == [
        *[(2, 0), (2, 0), (2, 1), (2, 1)],
        *[(2, 2), (2, 2), (4, 0), (4, 0)],
    ]


def test_parts_from_two_machines_name_both(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run(turn(2, 0))
    monkeypatch.setattr(result_files, "describe_machine", lambda: {"cores": 8})
    run(turn(4, 0), "--add")
    assert "differ in: cores\n" in capsys.readouterr().err
    assert "made_up`; `python -m benchmarks.made_up --add`\n- cores: 2; 8\n" in page(tmp_path / "latest")


def test_a_run_that_fails_shows_its_samples_and_leaves_the_kept_result(tmp_path: Path) -> None:
    def failing() -> Iterator[Sample]:
        yield from turn(2, 0)
        raise SystemExit("a rank died")

    with pytest.raises(SystemExit, match="a rank died"):
        run(failing(), "--keep")
    assert samples(tmp_path / "latest") == turn(2, 0)
    assert "| 2 | a |" in page(tmp_path / "latest")
    assert page(tmp_path / "kept") == "earlier"


def test_a_run_that_measures_nothing_changes_nothing(tmp_path: Path) -> None:
    run(turn(2, 0), "--repeats", "1")
    run([], "--keep")
    assert samples(tmp_path / "latest") == turn(2, 0)
    assert page(tmp_path / "kept") == "earlier"
