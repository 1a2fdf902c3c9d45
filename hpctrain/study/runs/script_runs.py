"""The runs of a study of a script, whose own settings are not known until it runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import sqrt

from hpctrain.study.forecast import Scaling
from hpctrain.study.results import StudyRun

WITHOUT_STEPS = (
    "end each step with run.step() of a hpctrain.Run (docs/own_loop.md), or time the script yourself and give the "
    "table to hpctrain study import"
)
NO_RUN = f"the script has ended without opening a hpctrain.Run or calling hpctrain.fit: {WITHOUT_STEPS}"


def with_measured_mode(runs: Sequence[StudyRun]) -> list[StudyRun]:
    """A script sets its batch itself: if that is in proportion to the ranks, the runs show weak scaling."""
    if any(run.is_adopted for run in runs):
        mode = _nearest_mode(runs)
        return [replace(run, mode=mode or run.mode) for run in runs]
    strong = [run for run in runs if run.mode is Scaling.STRONG and run.batch_size]
    weak = set()
    for variant in {run.variant for run in strong}:
        worlds = {(run.ranks, run.batch_size) for run in strong if run.variant == variant}
        if len(worlds) > 1 and len({batch / ranks for ranks, batch in worlds}) == 1:
            weak.add(variant)
    return [replace(run, mode=Scaling.WEAK) if run.variant in weak else run for run in runs]


def _nearest_mode(runs: Sequence[StudyRun]) -> Scaling | None:
    """Batches may be rounded, or vary from step to step. None if fewer than two sizes are measured."""
    batches = {run.ranks: run.batch_size for run in runs if run.batch_size}
    if len(batches) < 2:
        return None
    fewest = min(batches)
    most = max(batches)
    return Scaling.WEAK if batches[most] / batches[fewest] > sqrt(most / fewest) else Scaling.STRONG


def mode_in_words(runs: Sequence[StudyRun]) -> str:
    """Which kind of scaling the runs of an unchanged script show, as a sentence."""
    return {
        Scaling.WEAK: "This is weak scaling: the samples of a step grow with the ranks.",
        Scaling.STRONG: "This is strong scaling: the ranks divide the samples of a step.",
        None: "Weak and strong scaling cannot be told apart until the samples of two sizes are known.",
    }[_nearest_mode(runs)]


def notes_on_batches(runs: Sequence[StudyRun]) -> Iterator[str]:
    """For batches that do not fit the mode."""
    strong = [run for run in runs if run.mode is Scaling.STRONG and run.status == "completed"]
    if len({(run.variant, run.batch_size) for run in strong}) > len({run.variant for run in strong}):
        yield "The script's global batch is not the same in all runs: efficiencies compare samples a second and rank."
    if len({run.batch_size / run.ranks for run in runs if run.mode is Scaling.WEAK and run.is_adopted}) > 1:
        yield "The script's batch per rank is not the same in all runs: efficiencies compare samples a second and rank."
