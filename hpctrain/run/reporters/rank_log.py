"""The log of a rank: its format, and the notes, checkpoints and signs of life in that of rank 0."""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hpctrain.base.notes import as_note
from hpctrain.base.printable import heading_and_rows, one_line
from hpctrain.base.whole_file import why_not_written
from hpctrain.checkpoint.storage import Location
from hpctrain.errors import HpctrainError
from hpctrain.run.reporters.reporter import Reporter, StepRecord
from hpctrain.run_dir.run_log import NOTE

_ALIVE_SECONDS = 20.0  # well below the time after which `watch` calls a run silent
_MOST_HELD = 1000  # lines


class _LogLine(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        """One line, with the time zone: `run_dir/run_log.py` reads it on any machine."""
        moment = datetime.fromtimestamp(record.created).astimezone().isoformat(" ", "milliseconds")
        return f"{moment} {record.levelname} {one_line(record.getMessage())}"


class _LogFile(logging.FileHandler):
    def handleError(self, record: logging.LogRecord) -> None:
        """Drop a line that the disk does not take: the next file of the run reports why, without a traceback."""
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)

    def close(self) -> None:
        """The same for the last lines: their error would hide that of the run."""
        with suppress(OSError):
            super().close()


def log_file(path: Path) -> logging.Handler:
    """A handler that appends to the log of a rank. Raises HpctrainError if that cannot be opened."""
    try:
        handler = _LogFile(path, encoding="utf-8")
    except OSError as error:
        raise HpctrainError(f"cannot write {path}: {why_not_written(error, path)}") from error
    handler.setFormatter(_LogLine())
    return handler


class HeldLog(logging.Handler):
    """Keeps the lines of a rank in memory until its first warning: most ranks of a large job never need a file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path.absolute()
        self._held: deque[logging.LogRecord] = deque()
        self._file: logging.Handler | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Hold the line, or write it after those that were held."""
        self._held.append(record)
        if len(self._held) > _MOST_HELD:
            del self._held[1]  # the first marks the start
        if self._file or record.levelno >= logging.WARNING:
            with suppress(HpctrainError):
                self._file = self._file or log_file(self._path)
                while self._held:
                    self._file.handle(self._held.popleft())

    def close(self) -> None:
        """Close the file, if there is one."""
        if self._file:
            self._file.close()
        super().close()


class RankLog(Reporter):
    """Writes notes and checkpoints to `log`, because the standard output may not be kept."""

    needs_every_step = False

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._alive = time.monotonic()

    def on_step(self, record: StepRecord) -> None:
        """Write the step now and then: on other nodes this may be the only sign of life with a time in it."""
        if time.monotonic() - self._alive >= _ALIVE_SECONDS:
            self._alive = time.monotonic()
            self._log.info("step %d", record.step)

    def on_checkpoint(self, step: int, path: Location) -> None:
        """Write the path."""
        self._log.info("step %d: checkpoint %s", step, path)

    def on_note(self, message: str) -> None:
        """Write the message."""
        heading, *rows = heading_and_rows(as_note(message).labelled)
        self._log.warning("%s%s", NOTE, heading)
        for row in rows:
            self._log.info("%s", row)
