"""Run published results on real data, and print ours beside theirs. See docs/reproduced.md.

Exit codes: 0 if all results match, 1 after a miss, 2 if data are missing or wrong, and 3 if a run has failed.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

from benchmarks.harness.arguments import parser
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.reproduce import data, summary
from benchmarks.reproduce.comparison import Comparison
from benchmarks.reproduce.summary import table_of

PARTS = {name: import_module(f"benchmarks.reproduce.{name}") for name in summary.PARTS}
DEFAULT_PARTS = ["llm_c", "fashion_mnist"]
MISSED, FAILED = 1, 3


def main(argv: Sequence[str] | None = None) -> int:
    """Check the data of all parts, and then run them; returns the exit code."""
    asked = parse(argv)
    if problems := data_problems(asked):
        print(*problems, sep="\n", file=sys.stderr)
        return 2

    comparisons = [comparison for name in asked.parts for comparison in run_part(name, asked)]
    print(f"\n{aligned(table_of(comparisons))}")
    if not all(comparison.ours for comparison in comparisons):
        return FAILED
    return 0 if all(comparison.matches for comparison in comparisons) else MISSED


def data_problems(asked: argparse.Namespace) -> list[str]:
    """What is missing or wrong in the data of the parts."""
    problems = []
    for name in asked.parts:
        try:
            PARTS[name].check_data(asked)
        except data.DataError as error:
            problems.append(str(error))
    return list(dict.fromkeys(problems))  # parts share their data


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """The command line, with each part once."""
    made = parser(__doc__, repeats=1, in_parts=False)
    made.add_argument("parts", nargs="*", default=DEFAULT_PARTS, metavar="PART", help=", ".join(PARTS))
    made.add_argument("--shakespeare", type=Path, metavar="PATH", help="data/tinyshakespeare/input.txt of char-rnn")
    made.add_argument("--fashion-mnist", type=Path, default=data.FASHION_MNIST, metavar="DIR", help="four .gz files")
    asked = made.parse_args(argv)
    asked.parts = list(dict.fromkeys(asked.parts))
    for name in asked.parts:
        if name not in PARTS:
            made.error(f"there is no part {name}: use some of {', '.join(PARTS)}")
    if asked.repeats != 1:
        made.error("--repeats must be 1: each result is run once")
    return asked


def run_part(name: str, asked: argparse.Namespace) -> list[Comparison]:
    """Run a part, print its figures, and write its two files."""
    comparisons = []
    with result_files("reproduce", asked, name) as files, tempfile.TemporaryDirectory() as folder:
        files.begin()
        for comparison in PARTS[name].compare(asked, Path(folder)):
            comparisons.append(comparison)
            with files.data.open("a", encoding="utf-8") as file:
                print(json.dumps(asdict(comparison)), file=file)
            print(f"\n{heading(comparison)}\n{aligned(comparison.details())}\n{comparison.note}\n", flush=True)

        explanation = [(PARTS[name].__doc__ or "").strip()]
        explanation += [f"{heading(comparison)}: {comparison.note}." for comparison in comparisons if comparison.note]
        tables = {"Summary": table_of(comparisons)}
        tables |= {heading(series): series.details() for series in comparisons if len(series.published) > 1}
        text = page(f"reproduce: {name}", "\n\n".join(explanation), tables, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")
    return comparisons


def heading(comparison: Comparison) -> str:
    """What was compared, and on which layout."""
    return f"{comparison.what} ({comparison.layout})"


if __name__ == "__main__":
    sys.exit(main())
