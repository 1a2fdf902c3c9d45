"""`python -m hpctrain.compare RUN... [--out page.html]`: the settings in which runs differ, and their results."""

from __future__ import annotations

import sys
from collections.abc import Sequence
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
        runs = {run.run_dir.path.resolve(): run for name in given.runs for run in _read(name)}
        comparison = Comparison(list(runs.values()))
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
    return parser


def _read(name: str) -> list[RunResult]:
    path = Path(name).expanduser()
    if not path.exists():
        path = RUNS / name
    if (path / SWEEP).exists():
        record = SweepRecord(path)
        if record.runs:
            return [result for run in record.runs for result in results_of(record, run)]
    if RunDir(path).job.exists():
        return [read_result(RunDir(path))]
    run_dirs = [run_dir for run_dir in runs_in(path) if run_dir.job.exists()]
    return [read_result(run_dir) for run_dir in run_dirs or [find_run(name)]]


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
    with comparison.access.umask():
        write_whole(out, text.encode())
    if comparison.access:
        comparison.access.restrict(out)


if __name__ == "__main__":
    sys.exit(main())
