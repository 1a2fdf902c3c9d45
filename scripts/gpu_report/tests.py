"""Runs pieces of the tests side by side. After a test that crashes or hangs, a new pytest goes on with the next."""

from __future__ import annotations

import re
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from threading import Event

from benchmarks.harness.page import aligned, markdown
from scripts.gpu_report.page import Progress, fenced
from scripts.gpu_report.parts import Piece
from scripts.gpu_report.plugin import Outcomes, read_outcomes, write_outcomes
from scripts.gpu_report.process import run

# Longer tracebacks show the arguments of each call, and so the environment of a launch.
OPTIONS = "-v -rs --tb=short --continue-on-collection-errors -p no:cacheprovider -p scripts.gpu_report.plugin"
OUTCOMES = "passed", "failed", "skipped", "not run"
NOTHING_SELECTED = "exit code 5"
MOST_NAMED = 40  # failed tests in the short table


def run_tests(pieces: Sequence[Piece], lanes: int, silent_seconds: float, seconds: float) -> Iterator[Progress]:
    """Yield the outcomes so far, every few seconds. Tests that have not ended after `seconds` count as not run."""
    deadline, stop = time.monotonic() + seconds, Event()
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(lanes) as pool:
        paths = [Path(folder, f"{number}.json") for number in range(len(pieces))]
        running = [pool.submit(_run_piece, *its, silent_seconds, stop) for its in zip(pieces, paths, strict=True)]
        try:
            while wait(running, timeout=2).not_done and time.monotonic() < deadline:
                yield _progress(pieces, paths)
        finally:
            stop.set()
        for piece in running:
            piece.result()
        yield _progress(pieces, paths)


def _run_piece(piece: Piece, path: Path, silent_seconds: float, stop: Event) -> None:
    began = time.monotonic()
    while not stop.is_set():
        ended = run([*piece.words, *OPTIONS.split(), f"--outcomes={path}"], silent_seconds, stop=stop)
        if stop.is_set():
            break
        outcomes = read_outcomes(path)
        running = [name for name, test in outcomes.items() if test["outcome"] == "running"]
        # Exit code 1 says that tests have failed.
        is_explained = ended.failure == "exit code 1" and "failed" in _counts(outcomes)
        if running or (ended.failure not in ("", NOTHING_SELECTED) and not is_explained):
            culprit = running[0] if running else f"{piece.title} outside of its tests"
            outcomes[culprit] = {"outcome": "failed", "note": ended.failure, "text": ended.output}
        write_outcomes(path, outcomes)
        if not running or "not run" not in _counts(outcomes):
            print(f"{time.monotonic() - began:4.0f} s  {piece.title}: {_summary(_counts(outcomes))}", flush=True)
            return


def _counts(outcomes: Outcomes) -> Counter[str]:
    return Counter(test["outcome"].replace("running", "not run") for test in outcomes.values())


def _summary(counts: Counter[str]) -> str:
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES if counts[outcome]) or "no test"


def _progress(pieces: Sequence[Piece], paths: Sequence[Path]) -> Progress:
    by_title: dict[str, Outcomes] = defaultdict(dict)
    for piece, path in zip(pieces, paths, strict=True):
        not_begun: Outcomes = {f"a piece of {piece.title} ({path.stem})": {"outcome": "not run"}}
        by_title[piece.title] |= read_outcomes(path) if path.exists() else not_begun

    table, notes, failures, failed_names = [["tests", *OUTCOMES, "seconds"]], [], [], []
    for title, outcomes in by_title.items():
        if outcomes:
            seconds = sum(test.get("seconds", 0) for test in outcomes.values())
            table.append([title, *(str(_counts(outcomes)[outcome] or "") for outcome in OUTCOMES), f"{seconds:.0f}"])
        for name, test in outcomes.items():
            name = re.sub(r"^[\w./-]*/", "", name)
            note = " ".join(test.get("note", "").replace("|", "/").split())
            if note or test["outcome"] != "passed":
                notes.append([f"`{name}`", test["outcome"], note])
            if test["outcome"] == "failed":
                failures.append(f"### Failed: `{name}`\n\n{fenced(test['text'])}")
                failed_names.append(f"failed: {name}")

    counts = sum(map(_counts, by_title.values()), Counter[str]())
    verdict = f"**Tests: {_summary(counts)}.** A skipped test confirms nothing."
    text = "\n\n".join([verdict, markdown(table), markdown([["test", "outcome", "note"], *notes]), *failures])
    is_good = "passed" in counts and counts.keys() <= {"passed", "skipped"}
    short = "\n".join([*failed_names[:MOST_NAMED], "", aligned(table), _summary(counts)])
    return Progress(text, "" if is_good else f"tests: {_summary(counts)}", short)
