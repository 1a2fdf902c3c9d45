"""The command line of `python -m hpctrain.bench`. Imports neither NumPy nor MPI."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser, at_least
from hpctrain.job.limits import FLAGS

OPERATIONS = ("all_reduce", "shared_all_reduce", "broadcast", "reduce_scatter", "all_gather", "all_to_all")
DTYPES = {"float32": 4, "float64": 8, "float16": 2, "int32": 4, "int64": 8}
_PICTURES = (".png", ".svg", ".pdf")

_DESCRIPTION = """\
Measure the collectives of hpctrain and of MPI, among the ranks of this job:

  mpirun -n 8 python -m hpctrain.bench collectives --out tuning.json --plot crossover.png
  srun python -m hpctrain.bench collectives
  python -m hpctrain.local -n 8 -m hpctrain.bench collectives      (without MPI)

The columns are those of nccl-tests. On several nodes the ranks of one node, and one rank of each node, are measured as
well. At the end it prints the best all-reduce by size, and latency and bandwidth of each kind of link.
"""
_UNITS = {"": 1, "K": 2**10, "M": 2**20, "G": 2**30}


@dataclass(frozen=True)
class BenchOptions:
    """The options of the command line."""

    sizes: tuple[int, ...]  # bytes
    operations: tuple[str, ...]
    dtype: str
    repeats: int
    max_seconds: float
    out: Path | None
    plot: Path | None
    grade: Path | None


def parse(arguments: Sequence[str]) -> BenchOptions | str:
    """The options, or the help text if it was requested. Raises InputError."""
    commands = Parser("python -m hpctrain.bench", add_help=False)
    commands.add_argument("command", choices=["collectives"])
    parser = _parser()
    if not arguments or {"-h", "--help"} & set(arguments):
        return parser.format_help()
    commands.parse_args(arguments[:1])
    given = parser.parse_args(arguments[1:])
    if not given.max_seconds >= 0:  # also nan
        raise InputError(f"--max-seconds is {given.max_seconds:g}, but must be a number of at least 0")
    if given.plot and given.plot.suffix not in _PICTURES:
        raise InputError(f'--plot "{given.plot}": write a name that ends in .png, .svg or .pdf')
    if given.grade and (given.out or given.plot):
        raise InputError("--grade cannot be combined with --out or --plot")
    operations = tuple(_operations(given.ops))
    if (given.out or given.plot) and "all_reduce" not in operations:
        raise InputError("--out and --plot need measurements of all_reduce: add it to --ops, or omit them")
    return BenchOptions(
        sizes=parse_sizes(given.sizes, DTYPES[given.dtype]),
        operations=operations,
        dtype=given.dtype,
        repeats=given.repeats,
        max_seconds=given.max_seconds,
        out=given.out,
        plot=given.plot,
        grade=given.grade,
    )


def _parser() -> Parser:
    parser = Parser(
        "python -m hpctrain.bench collectives",
        add_help=False,
        description=_DESCRIPTION,
        epilog="Exit codes: 0 done; 1 a result was wrong, or with --grade a choice was slow; 2 bad input.",
    )
    parser.add_argument(
        "--sizes", default="4:256M", help="bytes; 4:256M doubles, 4,64K,1M lists (default: %(default)s)"
    )
    parser.add_argument("--ops", default="all_reduce", help=f"of {', '.join(OPERATIONS)} (default: %(default)s)")
    parser.add_argument("--dtype", default="float32", choices=DTYPES, help="type of the numbers (default: %(default)s)")
    parser.add_argument(
        "--repeats",
        type=at_least(3),
        default=9,
        help="repetitions of each algorithm, 3 or more; the median is used (default: 9)",
    )
    parser.add_argument(
        "--max-seconds", type=float, default=120.0, help="skip larger sizes after about this time (default: 120)"
    )
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the tuning file, or update it")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw time against size (.png, .svg or .pdf)")
    parser.add_argument(
        "--grade",
        type=Path,
        metavar="FILE",
        help='measure again, and compare the choice of "auto" by that tuning file with the fastest',
    )
    return parser


def _operations(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    for name in names:
        if name not in OPERATIONS:
            raise InputError(f'--ops: unknown operation "{name}"; available: {", ".join(OPERATIONS)}')
    return names


def parse_sizes(text: str, itemsize: int = 4) -> tuple[int, ...]:
    """The sizes in "4:256M" (doubled from the first up to the last) or "4,64K,1M", rising.

    Raises InputError for invalid text, and for a size that is not a multiple of `itemsize` bytes.
    """
    if ":" in text:
        first, _, last = text.partition(":")
        low, high = _bytes(first), _bytes(last)
        sizes = {low << step for step in range(64) if low << step <= high}
    else:
        sizes = {_bytes(part) for part in text.split(",")}
    if not sizes:
        raise InputError(f'--sizes "{text}": the first size is larger than the last')
    for size in sizes:
        if size % itemsize:
            raise InputError(f"--sizes: {size} bytes is not a multiple of the element size, {itemsize} bytes")
    return tuple(sorted(sizes))


def _bytes(text: str) -> int:
    found = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMG]?)(?:i?B)?", text.strip(), re.IGNORECASE)
    number = float(found[1]) * _UNITS[found[2].upper()] if found else 0
    if not 1 <= number <= FLAGS["--sizes"] or number % 1:
        raise InputError(
            f'--sizes: "{text}" is not a number of bytes: write 4, 64K, 1M, or several sizes as 4:256M or 4,64K,1M'
        )
    return int(number)
