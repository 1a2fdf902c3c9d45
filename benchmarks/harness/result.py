"""What is left of a benchmark: its samples, a page with their tables, and the tables on the terminal."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from benchmarks.harness.page import Columns, Table, aligned, overview, page, tabulate
from benchmarks.harness.result_files import (
    ResultFiles,
    read_environment,
    result_files,
)
from benchmarks.harness.samples import Sample, append_samples, read_samples
from benchmarks.harness.summary import Comparisons, Row, summarise


@dataclass(frozen=True)
class Report:
    """How the samples of one benchmark are shown.

    Attributes:
        name: of the benchmark, and of its folder.
        question: what it asks, for the top of the page.
        unit: of the tables: "us", "ms" or "s" for values in seconds, "MiB" for values in bytes. A benchmark of several
            quantities gives the unit for each value of "measured" in its cases, and gets a table for each.
        comparisons, competing: as in `summarise`.
        columns: what else is computed from a row: title -> function of the row.
        environment: what the page says of the machine besides, e.g. the versions of peers.
        variant: the end of the names of its files, if the benchmark has several results.
    """

    name: str
    question: str
    unit: str | Mapping[str, str]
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
    tables = _tables(report, rows)
    files.page.write_text(page(report.name, report.question, tables, read_environment(files.data)), encoding="utf-8")
    for heading, table in reversed(tables.items()):
        print(heading, aligned(table), sep="\n", end="\n\n")


def _tables(report: Report, rows: list[Row]) -> dict[str, Table]:
    comparisons = list(report.comparisons)
    if isinstance(report.unit, str):
        return {
            "Medians": overview(rows, report.unit),
            "Spread and ratios": tabulate(rows, comparisons, report.unit, report.columns),
        }
    by_quantity: dict[str, list[Row]] = {}
    for row in rows:
        case = dict(row.case)
        quantity = str(case.pop("measured"))
        by_quantity.setdefault(quantity, []).append(replace(row, case=case))
    return {
        quantity.capitalize(): tabulate(chosen, comparisons, report.unit[quantity], report.columns)
        for quantity, chosen in by_quantity.items()
    }


def _repeats(samples: Iterable[Sample]) -> dict[tuple[tuple[str, str | int], ...], int]:
    """How many repeats each case has."""
    counts: dict[tuple[tuple[str, str | int], ...], int] = {}
    for sample in samples:
        counts[_key(sample)] = max(counts.get(_key(sample), 0), sample.repeat + 1)
    return counts


def _key(sample: Sample) -> tuple[tuple[str, str | int], ...]:
    return tuple(sample.case.items())
