"""Where a run writes its result, and when that replaces the one which is kept beside the benchmark."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.harness.machine import ROOT, describe_machine

KEPT = ROOT / "benchmarks"
LATEST = KEPT / "latest"  # ignored by git

Environment = Mapping[str, str | int]


@dataclass
class ResultFiles:
    """The files of one result.

    Attributes:
        data: JSON lines. Each run that has added to it has a line {"environment": ...} before its measurements.
        command: of this run.
        add: whether this run continues the data that are there.
        begun: whether this run has written to them.
    """

    data: Path
    command: str
    add: bool
    begun: bool = False

    @property
    def page(self) -> Path:
        """The Markdown page."""
        return self.data.with_suffix(".md")

    @property
    def plot(self) -> Path:
        """The picture, if the benchmark draws one."""
        return self.data.with_suffix(".png")

    def begin(self, details: Environment | None = None) -> None:
        """Record command, machine, versions, commit and `details`. Without `add`, earlier data are removed."""
        self.begun = True
        self.data.parent.mkdir(parents=True, exist_ok=True)
        if not self.add:
            for path in (self.data, self.page, self.plot):
                path.unlink(missing_ok=True)
        environment = {"command": f"`{self.command}`", **describe_machine(), **(details or {})}
        earlier = read_environment(self.data) if self.data.exists() else environment
        if changed := [name for name, value in environment.items() if name != "command" and earlier.get(name) != value]:
            print(f"adding to measurements that differ in: {', '.join(changed)}", file=sys.stderr)
        with self.data.open("a", encoding="utf-8") as file:
            file.write(json.dumps({"environment": environment}) + "\n")


@contextmanager
def result_files(name: str, asked: argparse.Namespace, variant: str = "") -> Iterator[ResultFiles]:
    """The files for a run of a benchmark, below `--results`. `asked` is from `arguments.parser`.

    If the block ends without an error, and with `--keep`, they replace the kept result.
    """
    signal.signal(signal.SIGTERM, _leave)
    stem = "-".join(filter(None, ["result", variant, asked.variant]))
    files = ResultFiles(asked.results / name / f"{stem}.jsonl", command_line(name, asked.argv), asked.add)
    yield files
    if not (files.begun and files.page.exists()):
        return
    print(f"written: {files.page}", flush=True)
    if asked.keep and files.page.parent.resolve() != (KEPT / name).resolve():
        copy_result(files.data.with_suffix(""), KEPT / name)
        print(f"kept: {KEPT / name / files.page.name}", flush=True)


def copy_result(result: Path, folder: Path) -> None:
    """Copy the data, the page and any picture of a result. `result` is their path without a suffix."""
    for path in result.parent.glob(f"{result.name}.*"):
        shutil.copyfile(path, folder / path.name)


def command_line(name: str, argv: Sequence[str]) -> str:
    """How a benchmark was started, without absolute paths: results are published."""
    return shlex.join(["python", "-m", f"benchmarks.{name}", *(re.sub(r"(^|=)/.*", r"\1PATH", word) for word in argv)])


def read_measurements(data: Path) -> list[dict[str, Any]]:
    """All lines of a data file except for its environments."""
    return [line for line in _lines(data) if "environment" not in line]


def read_environment(data: Path) -> Environment:
    """What the measurements of a data file were made on. Where its runs differ, an entry lists all values."""
    values: dict[str, list[str | int]] = {}
    for line in _lines(data):
        for name, value in line.get("environment", {}).items():
            if value not in values.setdefault(name, []):
                values[name].append(value)
    return {name: found[0] if len(found) == 1 else "; ".join(map(str, found)) for name, found in values.items()}


def _lines(data: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in data.read_text(encoding="utf-8").splitlines()]


def _leave(number: int, _: object) -> None:
    """An exception, so that the page of what was measured is still written."""
    raise SystemExit(128 + number)
