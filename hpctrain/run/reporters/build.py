"""The reporters that the settings of a run ask for."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpctrain.job.settings import Run
from hpctrain.run.reporters.curves import Curves
from hpctrain.run.reporters.exports import exports
from hpctrain.run.reporters.metrics import Metrics
from hpctrain.run.reporters.progress import progress
from hpctrain.run.reporters.rank_log import RankLog
from hpctrain.run.reporters.reporter import Reporter
from hpctrain.run_dir.run_dir import RunDir


def reporters_of(
    run: Run, settings: Mapping[str, Any], run_dir: RunDir, note: Callable[[str], None]
) -> Sequence[Reporter]:
    """Those of rank 0; see `exports`. Curves come last: a preempted job may be killed before they are drawn."""
    return (
        Metrics(run_dir.metrics, run.log_every),
        progress(run.progress, run.log_every),
        RankLog(logging.getLogger("hpctrain")),
        *exports(run, settings, run_dir, note),
        *([Curves(run_dir.metrics, run_dir.curves, note=note)] if run.curves else []),
    )
