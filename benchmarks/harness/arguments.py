"""The options that all benchmarks have, and the kinds of values that options take."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from benchmarks.harness.result_files import LATEST


class _Parser(argparse.ArgumentParser):
    """Also returns the command line as it was given, as `argv`."""

    def parse_args(self, args: Sequence[str] | None = None, namespace: None = None) -> argparse.Namespace:
        asked = super().parse_args(args, namespace)
        asked.argv = [*(sys.argv[1:] if args is None else args)]
        return asked


def parser(description: str | None, repeats: int, *, in_parts: bool = True) -> argparse.ArgumentParser:
    """A parser with the options for repeats and results; a benchmark adds its own.

    `in_parts` says whether the benchmark can add to its last result.
    """
    made = _Parser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    made.add_argument("--repeats", type=positive, default=repeats, help="samples of each contender")
    made.add_argument("--results", type=Path, default=LATEST, help="the result is written to RESULTS/BENCHMARK/")
    if in_parts:
        made.add_argument("--add", action="store_true", help="to the result that is there, instead of replacing it")
    else:
        made.add_argument("--add", action="store_const", const=False, default=False, help="has no effect here")
    made.add_argument("--keep", action="store_true", help="also replace the result that is kept beside the benchmark")
    made.add_argument("--variant", type=_variant, help="write result-VARIANT instead of result")
    return made


def _variant(text: str) -> str:
    if not re.fullmatch(r"[\w-]+", text):
        raise argparse.ArgumentTypeError(f'"{text}" is part of a file name: use letters, digits, "_" and "-"')
    return text


def positive(text: str) -> int:
    """A whole number from 1."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"{number}, and must be at least 1")
    return number


def positive_numbers(text: str) -> list[int]:
    """Some of them, comma-separated."""
    return [positive(part) for part in text.split(",")]


def some_of(allowed: Collection[str]) -> Callable[[str], list[str]]:
    """Names out of `allowed`, comma-separated."""

    def names(text: str) -> list[str]:
        found = text.split(",")
        unknown = [name for name in found if name not in allowed]
        if unknown:
            raise argparse.ArgumentTypeError(f"no {', '.join(unknown)}: use some of {', '.join(allowed)}")
        return found

    return names
