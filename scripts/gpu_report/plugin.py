"""A plugin for pytest that keeps the outcome of each test in a file, and leaves out the tests that have one."""

from __future__ import annotations

import faulthandler
import json
import os
import signal
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

Outcomes = dict[str, dict[str, Any]]
"""For each test its `outcome`, and perhaps its `seconds`, a `note` of one line and a longer `text`."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="a JSON file with the outcome of each test")
    parser.addoption("--piece", default="0/1", metavar="I/N", help="run every Nth test, from number I on")


def pytest_configure(config: pytest.Config) -> None:
    # A hanging test is ended by SIGTERM, and then shows where it is. Standard error itself is captured during tests.
    faulthandler.register(signal.SIGTERM, file=os.dup(2), chain=True)
    config.pluginmanager.register(Recorder(config.getoption("--outcomes"), config.getoption("--piece")))


def read_outcomes(path: Path) -> Outcomes:
    return json.loads(path.read_text()) if path.exists() else {}


def write_outcomes(path: Path, outcomes: Outcomes) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(json.dumps(outcomes))
    partial.replace(path)


class Recorder:
    """A test is "not run", then "running", and after its teardown "passed", "failed" or "skipped".

    Under mpirun, all ranks read the file before their first test, and only rank 0 writes it.
    """

    def __init__(self, path: Path, piece: str) -> None:
        self._path = path
        self._first, self._stride = map(int, piece.split("/"))
        self._writes = os.environ.get("OMPI_COMM_WORLD_RANK", "0") == "0"
        self._outcomes = read_outcomes(path)
        self._reports: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # so it ends after all that select tests
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None, None, None]:
        yield
        items[:] = items[self._first :: self._stride]
        for item in items:
            self._outcomes.setdefault(item.nodeid, {"outcome": "not run"})
        items[:] = [item for item in items if self._outcomes[item.nodeid]["outcome"] == "not run"]
        self._write()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._set(report.nodeid, _outcome_of(report))

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._reports.clear()
        self._set(nodeid, {"outcome": "running"})

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        worst = max(self._reports, key=lambda report: (report.failed, report.skipped))
        note = "; ".join(f"{name}: {value}" for name, value in self._reports[-1].user_properties)
        self._set(
            nodeid, {"note": note, "seconds": sum(report.duration for report in self._reports), **_outcome_of(worst)}
        )

    def _set(self, nodeid: str, outcome: dict[str, Any]) -> None:
        self._outcomes[nodeid] = outcome
        self._write()

    def _write(self) -> None:
        if self._writes:
            write_outcomes(self._path, self._outcomes)


def _outcome_of(report: pytest.TestReport | pytest.CollectReport) -> dict[str, Any]:
    if report.failed:
        return {"outcome": "failed", "text": f"{report.capstdout}\n{report.capstderr}\n{report.longreprtext}"}
    if report.skipped:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else "an expected failure"
        return {"outcome": "skipped", "note": reason.removeprefix("Skipped: ")}
    return {"outcome": "passed"}
