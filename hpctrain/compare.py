"""`python -m hpctrain.compare RUN... [--out page.html]`: the settings in which runs differ, and their results."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from math import inf
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.arguments import Parser
from hpctrain.run_dir.find_run import find_run, runs_in
from hpctrain.run_dir.run_dir import RUNS, RunDir
from hpctrain.sweep.comparison import Comparison
from hpctrain.sweep.page import page_of
from hpctrain.sweep.record import SWEEP, SweepRecord
from hpctrain.sweep.results import RunResult, read_result, results_of
from hpctrain.sweep.scores import add_scores

_DESCRIPTION = """\
Show the settings in which runs differ and their results, with mean and spread over seeds:

  hpctrain compare runs/first runs/second
  hpctrain compare rates --out rates.html
"""
_EARLIER_OUTPUT = (b"run,status,", b"runs,completed", b"<!-- hpctrain compare -->")


def main(arguments: Sequence[str] | None = None) -> int:
    """Compare runs; return the exit code."""
    try:
        given = _parser().parse_intermixed_args(arguments)
        if given.means and not (given.out and given.out.suffix == ".csv"):
            raise InputError("--means is for --out FILE.csv; the text and the page always have the means")
        comparison = _comparison(given.runs, [path.expanduser() for path in given.scores])
        if given.out:
            _write(comparison, given.out.expanduser(), as_means=given.means)
        say(comparison.text() + (f"\n\nwritten to {given.out}" if given.out else ""))
    except BrokenPipeError:  # `| head` has read enough
        return 0
    except (HpctrainError, OSError) as error:
        say(f"hpctrain: {error}", file=sys.stderr)
        return error.exit_code if isinstance(error, HpctrainError) else InputError.exit_code
    return 0


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.compare", description=_DESCRIPTION, epilog="See docs/sweeps.md.")
    parser.add_argument("runs", nargs="+", metavar="RUN", help="a run directory, or the folder of a sweep or of runs")
    parser.add_argument("--out", type=Path, metavar="FILE", help="a page with curves (.html), or a table (.csv)")
    parser.add_argument(
        "--means", action="store_true", help="in the CSV file, the means over seeds instead of the runs"
    )
    parser.add_argument(
        "--scores",
        type=Path,
        nargs="+",
        action="extend",
        default=[],
        metavar="FILE",
        help="files of evaluate --out, besides those in the run directories",
    )
    return parser


def _comparison(names: Sequence[str], scores: Sequence[Path]) -> Comparison:
    runs: dict[Path, RunResult] = {}
    notes = []
    for name in names:
        path = Path(name).expanduser()
        if not path.exists():
            path = RUNS / name
        run_dirs = [RunDir(path), *runs_in(path, levels=inf)]
        results = _read(run_dirs) or [read_result(find_run(name))]
        runs |= {result.run_dir.path.resolve(): result for result in results}
        for run_dir in run_dirs:
            if run_dir.path.resolve() not in runs and (run_dir.has_checkpoint or run_dir.summary.exists()):
                notes.append(f"{run_dir.path} is left out: it has no {run_dir.job.name}.")
    results = list(runs.values())
    return Comparison(results, [*notes, *add_scores(results, scores)])


def _read(run_dirs: Sequence[RunDir]) -> list[RunResult]:
    """The first is the folder that the user has named, and the others lie below it."""
    named = run_dirs[0].path
    folders = [named, *(run_dir.path.parents[1] for run_dir in run_dirs[1:] if run_dir.path.parent != named)]
    results = []
    for folder in dict.fromkeys(folders):
        if (folder / SWEEP).exists():
            record = SweepRecord(folder)
            results += [result for run in record.runs for result in results_of(record, run)]
    of_sweeps = {result.run_dir.path.resolve() for result in results}
    others = [run_dir for run_dir in run_dirs if run_dir.path.resolve() not in of_sweeps and run_dir.job.exists()]
    return results + [read_result(run_dir) for run_dir in others]


def _write(comparison: Comparison, out: Path, *, as_means: bool) -> None:
    if out.suffix not in (".html", ".csv"):
        raise InputError(f"--out {out} must end in .html or .csv")
    if out.exists():
        with out.open("rb") as file:
            if not file.read(100).startswith(_EARLIER_OUTPUT):
                raise InputError(f"--out {out} exists, and is no earlier comparison: remove it, or use another name")
    if out.suffix == ".html":
        text = page_of(comparison)
    else:
        text = comparison.means_csv() if as_means else comparison.runs_csv()
    out.parent.mkdir(parents=True, exist_ok=True)
    with comparison.access.umask(out.parent):
        write_whole(out, text.encode())
    comparison.access.restrict(out)


if __name__ == "__main__":
    sys.exit(main())
