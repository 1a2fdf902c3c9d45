"""The reporters that the settings of a run ask for."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpctrain.run.reporters.curves import Curves
from hpctrain.run.reporters.metrics import Metrics
from hpctrain.run.reporters.progress import progress
from hpctrain.run.reporters.rank_log import RankLog
from hpctrain.run.reporters.reporter import Reporter

if TYPE_CHECKING:
    from hpctrain.run.run_state import RunState


def reporters_of(run: RunState, settings: Mapping[str, Any]) -> Sequence[Reporter]:
    """Those of rank 0. `settings` has a table for each section."""
    asked, run_dir = run.settings.run, run.run_dir
    writes_null = run.settings.privacy.is_on  # which withholds the accuracy
    console = progress(asked.progress, asked.log_every)
    console.silenced = asked.silence
    reporters: Sequence[Reporter] = (
        Metrics(run_dir.metrics, asked.log_every, writes_null_accuracy=writes_null),
        console,
        RankLog(logging.getLogger("hpctrain")),
    )
    for service in run.services:
        reporters = service.with_reporters(reporters, settings)
    if asked.curves:  # last, because a preempted job may be killed before they are drawn
        reporters = (*reporters, Curves(run_dir.metrics, run_dir.curves, note=run.note))
    return reporters
