"""Collects the contents of a study's directory: rows, fits, forecasts and notes for the reader."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from math import prod
from pathlib import Path
from typing import Any

from hpctrain.base.printable import shell_line
from hpctrain.costs.links import LINKS, link_of
from hpctrain.errors import InputError
from hpctrain.run_dir.run_log import RunLog
from hpctrain.study.fit import Fit, fit
from hpctrain.study.forecast import Forecast, Scaling, forecast, world_sizes
from hpctrain.study.measurement import Measurement
from hpctrain.study.results import FileCount, StorageUse, Study
from hpctrain.study.runs.adopted_runs import communication_of, notes_on_adopted
from hpctrain.study.runs.file_sizes import count_data, count_files, total_bytes
from hpctrain.study.runs.finished import FinishedRun, merged
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.runs.read import finished_run
from hpctrain.study.runs.run_missing import read_all
from hpctrain.study.runs.script_runs import notes_on_batches
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan

OF_FORECASTS = "Forecasts are for nodes that have the cores for all their ranks."


@dataclass
class MeasuredRuns:
    """Measurements of the completed runs of a study.

    Attributes:
        by_variant: measurements, one for each case, of the variants that can be fitted.
        finished: all completed runs, with their plans.
        notes: reasons why some are not fitted, as sentences.
    """

    by_variant: dict[str, list[Measurement]] = field(default_factory=dict)
    finished: list[tuple[PlannedRun, FinishedRun]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, plan: StudyPlan, out: Path) -> MeasuredRuns:
        """The runs in the study's directory."""
        measured = cls()
        for planned in plan.runs:
            if (run := finished_run(plan, planned, out)) is not None:
                measured.finished.append((planned, run))
        for variant in dict.fromkeys(planned.variant for planned, _ in measured.finished):
            measured._add(variant)
        return measured

    def of_variant(self, variant: str) -> list[tuple[PlannedRun, FinishedRun]]:
        """The completed runs of a variant."""
        return [(planned, run) for planned, run in self.finished if planned.variant == variant]

    def _add(self, variant: str) -> None:
        runs, problems = [], []
        for planned, run in self.of_variant(variant):
            try:
                runs.append(run.measurement())
            except (InputError, KeyError, ValueError) as problem:
                problems.append((planned, problem))
        if len({run.case.mesh for run in runs}) > 1:
            self.notes.append(f"{f'{variant} is' if variant else 'The runs are'} not fitted: their meshes differ.")
        elif runs:
            self.by_variant[variant] = merged(runs)
            self.notes += [f"One run ({planned}) is not fitted: {problem}." for planned, problem in problems]
        else:
            self.notes.append(f"{f'{variant} is' if variant else 'The runs are'} not fitted: {problems[0][1]}.")


def collect(plan: StudyPlan, out: Path, asked: ForecastOptions | None = None, data: Sequence[Path] = ()) -> Study:
    """The current state of the study.

    Forecasts are those of `asked`, or of the plan. `data` replace the data set that the job names.
    Raises SettingsError for a link that there is not.
    """
    asked = asked or plan.forecast
    measured = MeasuredRuns.of(plan, out)
    fits = {variant: fit(runs) for variant, runs in measured.by_variant.items()}
    forecasts, refused = forecast_all(fits, measured, asked)
    runs = read_all(plan, out)
    of_script = notes_on_batches(runs) if plan.script else ()
    finished = {planned.directory: run for planned, run in measured.finished}
    counted = count_files(data) if data else None
    if data and counted is None:
        raise InputError(f"--data {shell_line(map(str, data))}: a file or folder does not exist, or cannot be listed")
    storage = cache(lambda directory: _storage(plan, finished[directory], counted))
    return Study(
        name=plan.name,
        description=tuple(_description(measured)),
        command=plan.command,
        began=_time(measured, min),
        ended=_time(measured, max),
        target=plan.target,
        runs=tuple(runs),
        environment=measured.finished[-1][1].environment if measured.finished else {},
        storage=lambda run: storage(run.directory),
        own_communication=communication_of(measured.finished[-1][1]) if measured.finished else "",
        fits=fits,
        forecasts=forecasts,
        link=_link_in_words(asked.link) if forecasts else "",
        notes=(
            *notes_on_adopted(plan, [*finished.values()]),
            *of_script,
            *measured.notes,
            *refused,
            *([OF_FORECASTS] if forecasts else []),
            *_notes_on_machines(measured),
        ),
    )


def _storage(plan: StudyPlan, run: FinishedRun, data: FileCount | None) -> StorageUse:
    job, folder, saves = run.job, run.run_dir.checkpoints, run.job.checkpoint
    if data is None and (job.data.path or not (plan.script or job.task.factory)):
        data = count_data([job.data.path, *job.data.mix, job.data.test_path], plan.folder)
    newest = sorted(folder.glob("step-*"))[-1:]
    return StorageUse(
        data,
        count_files(newest) if newest else None,
        count_files(path for path in run.run_dir.path.iterdir() if path != folder),
        saves.keep + bool(saves.keep_best),
        saves.every_steps,
        60 * saves.every_minutes,
        metrics_bytes=total_bytes(run.run_dir.metrics),
        rank_bytes=total_bytes(run.run_dir.logs) + total_bytes(run.run_dir.steps),
    )


def forecast_all(
    fits: Mapping[str, Fit], measured: MeasuredRuns, asked: ForecastOptions, ranks: Sequence[int] = ()
) -> tuple[dict[str, tuple[Forecast, ...]], list[str]]:
    """The forecasts that can be made, by variant, and of each other one why not. `ranks`: only these sizes."""
    link = link_of(asked.link) if asked.link else None
    found: dict[str, tuple[Forecast, ...]] = {}
    refused = []
    for variant, known in fits.items():
        runs = measured.of_variant(variant)
        largest = max((run for _, run in runs), key=lambda run: run.allocation.world_size)
        ranks_per_node = asked.ranks_per_node or largest.allocation.local_size
        sharing = prod(degree for _, degree in largest.mesh)
        sizes = ranks or world_sizes(ranks_per_node, asked.largest, sharing)
        if not sizes:
            refused.append(f"No forecast{f' of {variant}' if variant else ''}: a model takes {sharing} ranks.")
            continue
        several_nodes = sizes[-1] > ranks_per_node
        for mode in asked.modes:
            batch = _batch(next((run for planned, run in runs if planned.mode is mode), largest), mode)
            try:
                made = forecast(
                    known,
                    largest.strategy(several_nodes),
                    mode,
                    model_bytes=largest.model_bytes,
                    batch=batch,
                    ranks_per_node=ranks_per_node,
                    sizes=[size for size in sizes if mode is Scaling.WEAK or size // sharing <= batch],
                    link=link,
                    mesh=largest.mesh,
                )
            except InputError as problem:
                refused.append(f"No forecast of {mode.value} scaling{f' of {variant}' if variant else ''}: {problem}.")
            else:
                found[variant] = (*found.get(variant, ()), made)
    return found, refused


def _batch(run: FinishedRun, mode: Scaling) -> int:
    """The constant batch of that mode: samples of all ranks (strong) or of each (weak)."""
    training = run.job.training
    return training.batch_size if mode is Scaling.STRONG else training.batch_per_rank or training.batch_size


def _link_in_words(name: str) -> str:
    if not name:
        return "as measured"
    return f"{name} ({LINKS[name].source})" if name in LINKS else name


def _description(measured: MeasuredRuns) -> Iterator[str]:
    """A line each for the model, the data and the strategy, if they are the same in all runs."""
    descriptions = [
        {
            **{name: run.summary[name] for name in ("model", "data", "strategy")},
            "optimizer": "" if run.is_own_loop or run.job.task.factory else run.job.optimizer.name,  # may be their own
        }
        for _, run in measured.finished
    ]
    for name in descriptions[0] if descriptions else ():
        values = {each[name] for each in descriptions}
        if len(values) == 1 and all(values):  # the tables of variants show the differences
            yield f"{name}: {values.pop()}"


def _time(measured: MeasuredRuns, choose: Any) -> str:
    """When the first or the last run ended, by its log, since copying changes the times of files; "" without logs."""
    ends = (RunLog(run.run_dir.rank_log(0)).newest_start().heard for _, run in measured.finished)
    times = [end for end in ends if end]
    return datetime.fromtimestamp(choose(times)).astimezone().isoformat(timespec="seconds") if times else ""


def _notes_on_machines(measured: MeasuredRuns) -> Iterator[str]:
    nodes = [node for _, run in measured.finished for node in run.environment["nodes"]]
    processors = sorted({node.get("cpu", "unknown") for node in nodes})
    if len(processors) > 1:
        yield f"Runs were made on nodes with different processors: {', '.join(processors)}."
    together = {run.allocation.machine.nodes for _, run in measured.finished}
    if max(together, default=1) > 1:
        yield f"Up to {max(together)} nodes are containers or namespaces of one machine, and share its cores."
