"""What is left of a benchmark: its samples, a page with their tables, and the tables on the terminal."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from benchmarks.harness.page import Columns, aligned, overview, page, tabulate
from benchmarks.harness.result_files import (
    ResultFiles,
    read_environment,
    result_files,
)
from benchmarks.harness.samples import Sample, append_samples, read_samples
from benchmarks.harness.summary import Comparisons, summarise


@dataclass(frozen=True)
class Report:
    """How the samples of one benchmark are shown.

    Attributes:
        name: of the benchmark, and of its folder.
        question: what it asks, for the top of the page.
        unit: of the tables: "us", "ms" or "s" for values in seconds, "MiB" for values in bytes.
        comparisons, competing: as in `summarise`.
        columns: what else is computed from a row: title -> function of the row.
        environment: what the page says of the machine besides, e.g. the versions of peers.
        variant: the end of the names of its files, if the benchmark has several results.
    """

    name: str
    question: str
    unit: str
    comparisons: Comparisons
    competing: Collection[str] = ()
    columns: Columns = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    variant: str = ""


def publish(samples: Iterable[Sample], report: Report, asked: argparse.Namespace) -> None:
    """Write the samples and their page (see `result_files`), and print the tables.

    Samples are written as they come, so an interrupted run loses none. With `--add` they join those of the last run,
    and their repeats get new numbers.
    """
    with result_files(report.name, asked, report.variant) as files:
        before = _repeats(read_samples(files.data)) if files.add and files.data.exists() else {}
        try:
            for sample in samples:
                if not files.begun:
                    files.begin(report.environment)
                append_samples(files.data, [replace(sample, repeat=sample.repeat + before.get(_key(sample), 0))])
        finally:
            if files.begun:
                _show(report, files)


def _show(report: Report, files: ResultFiles) -> None:
    samples = list(read_samples(files.data))
    rows = summarise(samples, report.comparisons, report.competing)
    tables = {
        "Medians": overview(rows, report.unit),
        "Spread and ratios": tabulate(rows, list(report.comparisons), report.unit, report.columns),
    }
    files.page.write_text(page(report.name, report.question, tables, read_environment(files.data)), encoding="utf-8")
    for table in reversed(tables.values()):
        print(aligned(table), end="\n\n")


def _repeats(samples: Iterable[Sample]) -> dict[tuple[tuple[str, str | int], ...], int]:
    """How many repeats each case has."""
    counts: dict[tuple[tuple[str, str | int], ...], int] = {}
    for sample in samples:
        counts[_key(sample)] = max(counts.get(_key(sample), 0), sample.repeat + 1)
    return counts


def _key(sample: Sample) -> tuple[tuple[str, str | int], ...]:
    return tuple(sample.case.items())
