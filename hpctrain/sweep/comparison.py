"""`Comparison`: the settings in which runs differ, their figures, and the means over seeds, as tables."""

from __future__ import annotations

import os.path
import re
from collections.abc import Iterator, Sequence
from math import fsum, hypot, nan, sqrt

from hpctrain.base import formatting
from hpctrain.base.printable import one_line
from hpctrain.job.describe import facts_of, with_effect
from hpctrain.job.sections.facts import Effect
from hpctrain.run.start.request import DATA
from hpctrain.security.access import Access, strictest
from hpctrain.study.report.exports import as_csv
from hpctrain.study.report.tables import Table
from hpctrain.sweep.results import RunResult
from hpctrain.sweep.values import changes_results, describe

_SEED = re.compile(r"(.*[ ._-])?(?<!split.)seed(_everything)?")


class Comparison:
    """Runs side by side.

    Attributes:
        settings: the names of those that are swept or differ.
        factors: the same without seeds.
        figures: the names of all that any run has.
        groups: the runs that differ only in seeds, by their values of `factors`.
    """

    def __init__(self, runs: Sequence[RunResult], notes: Sequence[str] = ()) -> None:
        """`notes` come before the other warnings."""
        self.runs, self.notes = runs, notes
        begun = [run for run in runs if run.settings]
        # A run without a summary lacks some entries, which is no difference.
        ended = [run for run in begun if run.figures]
        names = [name for run in runs for name in (*run.swept, *run.changes)]
        for name in dict.fromkeys(name for run in begun for name in run.settings):
            values = {run.settings[name] for run in begun if name in run.settings} | {run.value(name) for run in ended}
            if len(values) > 1 and changes_results(name):
                names.append(name)
        self.settings = list(dict.fromkeys(names))
        self.factors = [name for name in self.settings if not _SEED.fullmatch(name)]
        self.figures = list(dict.fromkeys(name for run in runs for name in run.figures))
        self.groups: dict[tuple[object, ...], list[RunResult]] = {}
        for run in runs:
            self.groups.setdefault(tuple(map(run.value, self.factors)), []).append(run)
        self._root = os.path.commonpath([os.path.dirname(os.path.abspath(run.run_dir.path)) for run in runs])

    @property
    def access(self) -> Access:
        """Who may read the comparison: only those who may read all of its runs."""
        return strictest(run.access for run in self.runs)

    def name(self, run: RunResult) -> str:
        """The path of a run, without the folders that all have in common."""
        return os.path.relpath(run.run_dir.path, self._root)

    def label(self, run: RunResult) -> str:
        """The name of the group of a run."""
        return describe({name: run.value(name) for name in self.factors}) or "all runs"

    def runs_csv(self) -> str:
        """A row for each run, with all digits. Only completed runs have figures, so that no mean mixes others in."""
        rows: list[list[object]] = [["run", "status", *self.settings, *self.figures, "error"]]
        for run in self.runs:
            figures = run.figures if run.status == "completed" else {}
            settings = map(run.value, self.settings)
            rows.append([self.name(run), run.status, *settings, *map(figures.get, self.figures), run.error])
        return as_csv(rows)

    def means_csv(self) -> str:
        """A row for each group."""
        head = [f"{name}_{kind}" for name in self.figures for kind in ("mean", "std")]
        rows: list[list[object]] = [["runs", "completed", *self.factors, *head]]
        for values, runs in self.groups.items():
            numbers = [number for name in self.figures for number in mean_and_spread(runs, name)]
            rows.append([len(runs), len(_completed(runs)), *values, *numbers])
        return as_csv(rows)

    def tables(self) -> Iterator[Table]:
        """The means, if any group has several runs, and the runs."""
        if len(self.groups) < len(self.runs):
            rows = []
            for values, runs in self.groups.items():
                cells = [_cell(name, *mean_and_spread(runs, name)) for name in self.figures]
                rows.append((*map(str, values), f"{len(_completed(runs))} of {len(runs)}", *cells))
            title = "Mean ± standard deviation over the completed seeds"
            yield Table(title, (*self.factors, "completed", *self.figures), tuple(rows))
        rows = []
        for run in self.runs:
            cells = [_cell(name, run.figures.get(name)) for name in self.figures]
            status = run.status
            if run.warnings:
                status += f", {formatting.count(len(run.warnings), 'warning')}"
            rows.append((self.name(run), *(str(run.value(name)) for name in self.settings), status, *cells))
        yield Table("Settings and results", ("run", *self.settings, "status", *self.figures), tuple(rows))

    def warnings(self) -> Iterator[str]:
        """What could lead to a wrong conclusion."""
        yield from self.notes
        for run in self.runs:
            if run.changes:
                yield (
                    f"{self.name(run)} was trained with other settings than its sweep gave it: "
                    f"{one_line(describe(run.changes))}. To train that point again, move the run away."
                )
        for warning_id in sorted({warning_id for run in self.runs for warning_id in run.warnings}):
            first, *others = (self.name(run) for run in self.runs if warning_id in run.warnings)
            who = f"{first} and {len(others)} more have" if others else f"{first} has"
            yield f'{who} the warning {one_line(warning_id)}: see "notes" in summary.json.'
        differing = [name for name in self.settings if len({run.value(name) for run in self.runs}) > 1]
        causes = [name for name in differing if self._selects_data(name)]
        descriptions = {run.data.partition(" in ")[0] for run in self.runs if run.data}  # without the size of batches
        if causes or len(descriptions) > 1:
            evidence = "; ".join(causes or sorted(descriptions))
            yield f"The validation data may differ between these runs ({evidence}): compare their figures with care."
        elif self._have_other_samples():
            yield "The validation data may differ between these runs (their checksums do): use evaluate --data."
        if losses := [name for name in differing if name in with_effect(Effect.LOSS)]:
            yield f"The runs differ in {formatting.listed(losses)}, so their losses measure different things."
        if "training.positive_class" in differing:
            yield "The runs differ in training.positive_class, so their F1, precision and recall are of other classes."
        for runs in map(_completed, self.groups.values()):
            if len({tuple(map(run.value, self.settings)) for run in runs}) < len(runs):
                yield f"Some runs repeat a seed ({self.label(runs[0])}), so the spread is not one over seeds."

    def errors(self) -> Iterator[str]:
        """Why runs have failed."""
        for run in self.runs:
            if run.error:
                yield f"{self.name(run)} ({run.status}): {one_line(run.error)}"

    def _have_other_samples(self) -> bool:
        """Only runs that read their data alike are compared: other features give other digests."""
        names = [name for name in self.settings if name.startswith("data.")]
        digests = {((run.digest_kind, *map(run.value, names)), run.validation) for run in self.runs if run.validation}
        return len(digests) > len(dict(digests))

    def _selects_data(self, name: str) -> bool:
        if name.startswith("data."):
            facts = facts_of(name)
            return facts is None or facts.effect is Effect.DATA
        return any(str(run.value(name)).startswith(DATA) for run in self.runs)

    def text(self) -> str:
        """The tables and warnings for a terminal."""
        lines = []
        for table in self.tables():
            rows = [[one_line(cell) for cell in row] for row in (table.head, *table.rows)]
            lines += [table.title, *formatting.columns(rows), ""]
        return "\n".join([*lines, *self.errors(), *self.warnings()]).rstrip()


def mean_and_spread(runs: Sequence[RunResult], figure: str) -> tuple[float | None, float | None]:
    """The mean and the sample standard deviation over the completed runs; None if they are too few."""
    completed = _completed(runs)
    if not any(figure in run.figures for run in completed):
        return None, None
    values = [run.figures.get(figure, nan) for run in completed]
    mean = fsum(values) / len(values)
    if len(values) == 1:
        return mean, None
    return mean, hypot(*(value - mean for value in values)) / sqrt(len(values) - 1)  # statistics.stdev fails for NaN


def _completed(runs: Sequence[RunResult]) -> list[RunResult]:
    return [run for run in runs if run.status == "completed"]


def _cell(figure: str, value: float | None, spread: float | None = None) -> str:
    if value is None:
        return "-"
    form = ".2e" if "e" in formatting.loss(value) else ".4f"
    if figure == "steps":
        form = ",.0f"
    return f"{value:{form}}" if spread is None else f"{value:{form}} ± {spread:{form}}"
