"""`python -m hpctrain.flight RUN_OR_FILES`: the last operations of every rank, from its flight record."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.comm.flight_log import OPEN, UNDER_WAY, FlightLog, Record, read_all
from hpctrain.comm.rank_ranges import named
from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser
from hpctrain.resilience.rank_status import RankStatus
from hpctrain.resilience.stall_report import RanksView, states
from hpctrain.run_dir.find_run import find_run
from hpctrain.run_dir.run_dir import RUNS, RunDir

_HEADINGS = ("began", "took", "call", "what", "ranks", "where")

_DESCRIPTION = """\
Shows the last operations and the current call of every rank, and ranks that are behind: while a job runs, or after it
was killed.

The flight records of a job, and of a script with hpctrain.Run, are in the run directory; a name means the newest run in
runs/NAME. Those of other scripts are in the temporary directory of each node, until the script ends normally.

On several nodes or a network file system, the run directory has copies: a node makes one now and then, when its ranks
stand still, and when one of them fails.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table; return the exit code."""
    parser = Parser("python -m hpctrain.flight", description=_DESCRIPTION)
    parser.add_argument("paths", nargs="+", type=Path, metavar="RUN_OR_FILE", help="run directories or *.flight files")
    parser.add_argument("--last", type=int, default=10, metavar="N", help="operations of each rank; default: 10")
    try:
        given = parser.parse_args(arguments)
        logs = [log for path in given.paths for file in _files(path) for log in read_all(file)]
    except InputError as error:
        say(f"hpctrain.flight: {error}", file=sys.stderr)
        return error.exit_code
    say(flight_table(sorted(logs, key=lambda log: log.rank), given.last))
    return 0


def _files(path: Path) -> list[Path]:
    if not path.is_dir() and not (RUNS / path).is_dir():
        return [path]
    found = RunDir(path).flights() or sorted(path.glob("*.flight")) or find_run(str(path)).flights()
    if not found:
        raise InputError(f"there are no flight records in {path}")
    return found


def flight_table(logs: Sequence[FlightLog], last: int) -> str:
    """The table, with the `last` operations of each rank."""
    return "\n".join([*_overview(logs), *(line for log in logs for line in _operations(log, last))])


def _overview(logs: Sequence[FlightLog]) -> Iterator[str]:
    """The state of every rank relative to the call that has been open longest, or else the newest call."""
    statuses = {log.rank: RankStatus.of_log(log, 0.0) for log in logs}
    view = RanksView(statuses, dict.fromkeys(statuses, 0.0), frozenset(), math.inf)
    collectives = [record for status in statuses.values() for record in status.last]
    open_calls = sorted((record for status in statuses.values() for record in status.inside), key=_began)
    newest = sorted(collectives, key=lambda record: (record.number, record.started))[-1:]
    for call in [*open_calls, *newest][:1]:
        yield f"{named(statuses)} of {logs[0].size}, compared with {call.words}, begun at {_clock(call.started)}:"
        yield from states(view, call)
    if copied := [log.copied for log in logs if log.copied]:
        yield f"  as copied from the nodes between {_clock(min(copied))} and {_clock(max(copied))}"
    if missing := set(range(logs[0].size)) - set(statuses):
        yield f"  {named(missing)}: no record"


def _operations(log: FlightLog, last: int) -> Iterator[str]:
    yield f"\nrank {log.rank} of {log.size}, process {log.pid} on {log.host}"
    rows = [_HEADINGS, *(_row(record) for record in log.records[-last:])]
    widths = [max(len(row[column]) for row in rows) for column in range(len(_HEADINGS))]
    for row in rows:
        yield "  " + "  ".join(word.ljust(width) for word, width in zip(row, widths, strict=True)).rstrip()


def _row(record: Record) -> tuple[str, ...]:
    number = str(record.number or "")
    return _clock(record.started), _took(record), number, record.what, record.group, record.site


def _took(record: Record) -> str:
    match record.ended:
        case ended if ended == OPEN:
            return "is in it"
        case ended if ended == UNDER_WAY:
            return "in progress"
        case ended:
            return f"{(ended - record.started) * 1e3:.3f} ms"


def _began(record: Record) -> float:
    return record.started


def _clock(moment: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(moment)) + f".{int(moment % 1 * 1000):03d}"


if __name__ == "__main__":
    sys.exit(main())
