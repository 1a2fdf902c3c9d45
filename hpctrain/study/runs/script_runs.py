"""The runs of a study of a script, whose own settings are not known until it runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from hpctrain.study.forecast import Scaling
from hpctrain.study.results import StudyRun

NO_RUN = "the script has ended without opening a hpctrain.Run or calling hpctrain.fit: see docs/own_loop.md"


def with_measured_mode(runs: Sequence[StudyRun]) -> list[StudyRun]:
    """A script sets its batch itself: if that is in proportion to the ranks, the runs show weak scaling."""
    strong = [run for run in runs if run.mode is Scaling.STRONG and run.batch_size]
    weak = set()
    for variant in {run.variant for run in strong}:
        worlds = {(run.ranks, run.batch_size) for run in strong if run.variant == variant}
        if len(worlds) > 1 and len({batch / ranks for ranks, batch in worlds}) == 1:
            weak.add(variant)
    return [replace(run, mode=Scaling.WEAK) if run.variant in weak else run for run in runs]


def notes_on_batches(runs: Sequence[StudyRun]) -> Iterator[str]:
    """For batches that do not fit the mode."""
    strong = [run for run in runs if run.mode is Scaling.STRONG and run.status == "completed"]
    if len({(run.variant, run.batch_size) for run in strong}) > len({run.variant for run in strong}):
        yield "The script's global batch is not the same in all runs: efficiencies compare samples a second and rank."
