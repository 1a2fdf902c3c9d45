"""`python -m hpctrain.watch [RUN]`: live view of a run until it ends."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Sequence

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.arguments import Parser
from hpctrain.run_dir.find_run import find_run
from hpctrain.watch.snapshot import RunSnapshot, Watcher

_DESCRIPTION = """\
Shows a run in the terminal: curves, speed, step time by section, the current call of every rank, stragglers, stalls and
notes. It only reads the files of the run directory, so it works on any node with that file system, and does not slow
the run.
"""
_EPILOG = """\
Exit codes, when the run has ended: 0 completed, 75 preempted and resumable, 1 anything else; 2 there is no such run.
Ctrl-C only ends the display."""

_LOOK_SECONDS = 2.0
_LINE_SECONDS = 10.0
"""Interval between two lines if the output is not a terminal."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Show the run; return its exit code, or 0 with --once while it runs."""
    parser = Parser("python -m hpctrain.watch", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument(
        "run",
        nargs="?",
        default="",
        metavar="RUN",
        help="a run directory; runs/JOB or JOB: newest run of a job; default: newest run",
    )
    parser.add_argument("--once", action="store_true", help="print the current state, and exit")
    try:
        given = parser.parse_args(arguments)
        watcher = Watcher(find_run(given.run))
    except InputError as error:
        say(f"hpctrain.watch: {error}", file=sys.stderr)
        return error.exit_code
    try:
        snapshot = watcher.look() if given.once else _follow(watcher)
    except KeyboardInterrupt:
        return HpctrainError.exit_code
    _print(snapshot)
    return snapshot.exit_code or 0


def _follow(watcher: Watcher) -> RunSnapshot:
    return _on_terminal(watcher) if sys.stdout.isatty() else _in_lines(watcher)


def _on_terminal(watcher: Watcher) -> RunSnapshot:
    """Show the run full-screen until it ends, then restore the terminal."""
    from rich.console import Console, Group
    from rich.live import Live

    from hpctrain.watch.rich_screen import lines

    console = Console()
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            snapshot = watcher.look()
            live.update(Group(*lines(snapshot, console.width, console.height, console.encoding)), refresh=True)
            if snapshot.exit_code is not None:
                return _last(watcher)
            time.sleep(_LOOK_SECONDS)


def _in_lines(watcher: Watcher) -> RunSnapshot:
    """Print a line of progress now and then, until the run ends."""
    from hpctrain.watch.rich_screen import headline

    shown_at, shown = -_LINE_SECONDS, ""
    while (snapshot := watcher.look()).exit_code is None:
        if headline(snapshot) != shown and time.monotonic() - shown_at >= _LINE_SECONDS:
            shown_at, shown = time.monotonic(), headline(snapshot)
            say(shown)
        time.sleep(_LOOK_SECONDS)
    return _last(watcher)


def _last(watcher: Watcher) -> RunSnapshot:
    """The final snapshot: the last line of metrics is written shortly after the summary."""
    time.sleep(0.2)
    return watcher.look()


def _print(snapshot: RunSnapshot) -> None:
    from rich.console import Console

    from hpctrain.watch.rich_screen import lines

    size = shutil.get_terminal_size((100, 40))
    console = Console(width=size.columns)
    for line in lines(snapshot, size.columns, max(size.lines - 1, 20), console.encoding):
        console.print(line, soft_wrap=True)


if __name__ == "__main__":
    sys.exit(main())
