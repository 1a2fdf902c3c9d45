"""Metrics for TensorBoard: event files in the run directory, which `tensorboard --logdir runs` finds.

They are written by tensorboardX, which needs neither TensorFlow nor torch. Its record writer is called directly in this
thread, because the queue of its SummaryWriter would block training for ever if the disk is full. After a resume, a step
may be in several files; the newest file counts, as the first event of each session declares (`SessionLog.START` in
TensorFlow's event.proto).
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import why_not_written
from hpctrain.run.reporters.metric_lines import MetricLines, NoteOnce, scalars
from hpctrain.run.reporters.reporter import RunInfo

_FLUSH_SECONDS = 10.0
"""Interval between two flushes of the file, which can be slow on a shared file system."""


class TensorBoard(MetricLines):
    """Writes each line of metrics.jsonl as scalars into a new event file in `folder`.

    If it cannot be written, `note` is called once, and training continues without it.
    """

    def __init__(self, folder: Path, log_every: int, note: NoteOnce) -> None:
        super().__init__(log_every)
        self._folder, self._note = folder, note
        self._records: Any = None
        self._flushed = 0.0

    def on_start(self, info: RunInfo) -> None:
        """Start a file, which replaces later steps in earlier files."""
        super().on_start(info)
        from tensorboardX import RecordWriter
        from tensorboardX.proto.event_pb2 import Event, SessionLog

        name = f"events.out.tfevents.{time.time():.6f}.{socket.gethostname()}.{os.getpid()}"
        try:
            self._folder.mkdir(exist_ok=True)
            self._records = RecordWriter(str(self._folder / name))
        except OSError as error:
            self._give_up(error)
        self._add(Event(file_version="brain.Event:2"))
        self._add(Event(step=info.first_step + 1, session_log=SessionLog(status=SessionLog.START)))

    def write(self, line: Mapping[str, Any]) -> None:
        """Add the numbers of a line."""
        from tensorboardX.proto.event_pb2 import Event
        from tensorboardX.proto.summary_pb2 import Summary

        values = [Summary.Value(tag=name, simple_value=value) for name, value in scalars(line).items()]
        self._add(Event(step=line["step"], summary=Summary(value=values)))

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Close the file."""
        super().on_end(summary)
        if self._records is not None:
            try:
                self._records.flush()
                self._records.close()
            except OSError as error:
                self._give_up(error)
            self._records = None

    def _add(self, event: Any) -> None:
        if self._records is None:
            return
        event.wall_time = time.time()
        try:
            self._records.write(event.SerializeToString())
            if time.monotonic() - self._flushed >= _FLUSH_SECONDS:
                self._records.flush()
                self._flushed = time.monotonic()
        except OSError as error:
            self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        self._records = None
        why = why_not_written(error, self._folder)
        self._note(f"no more metrics go to TensorBoard: {self._folder} cannot be written: {why}")
