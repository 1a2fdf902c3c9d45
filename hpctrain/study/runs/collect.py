"""Collects the contents of a study's directory: rows, forecasts, remedies and notes for the reader."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any

from hpctrain.base.printable import shell_line
from hpctrain.errors import InputError
from hpctrain.study.report.answer import ranks_in_words
from hpctrain.study.results import FileCount, SeriesForecast, StorageUse, Study, StudyRun
from hpctrain.study.runs.adopted_runs import communication_of, notes_on_adopted, with_same_parts
from hpctrain.study.runs.file_sizes import count_data, count_files, total_bytes
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.forecaster import Forecaster
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.runs.remedies import remedies
from hpctrain.study.runs.run_missing import read_all
from hpctrain.study.runs.same_code import mixed_code, notes_on_versions
from hpctrain.study.runs.script_runs import notes_on_batches
from hpctrain.study.runs.study_plan import StudyPlan
from hpctrain.study.scaling import completed


def collect(plan: StudyPlan, out: Path, asked: ForecastOptions | None = None, data: Sequence[Path] = ()) -> Study:
    """The current state of the study.

    Forecasts are those of `asked`, or of the plan; imported timings always get some. `data` replace the data set that
    the job names. Raises SettingsError for a link that there is not.
    """
    asked = asked or plan.forecast
    measured, runs = MeasuredRuns.of(plan, out), with_same_parts(read_all(plan, out))
    forecasts, refusals = forecast_all(runs, measured, asked) if asked.modes or plan.timings else ({}, [])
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
        storage=lambda run: storage(run.directory) if run.directory else StorageUse(counted),
        own_communication=communication_of(measured.finished[-1][1]) if measured.finished else "",
        forecasts=forecasts,
        notes=(
            *notes_on_versions([*finished.values()]),
            *notes_on_adopted(plan, [*finished.values()]),
            *of_script,
            *_notes_on_algorithms(measured),
            *refusals,
            *_notes_on_machines(measured),
        ),
        remedies=tuple(remedies(plan, out, runs, measured)),
        is_imported=bool(plan.timings),
        mixed_code=mixed_code(measured.finished),
        assumes_full_batches=any(run.samples_per_step() is None for run in finished.values()),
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
    runs: Sequence[StudyRun], measured: MeasuredRuns, asked: ForecastOptions, ranks: Sequence[int] = ()
) -> tuple[dict[str, tuple[SeriesForecast, ...]], list[str]]:
    """The forecasts that can be made, by variant, and of each other one why not.

    Without modes in `asked`, they are for the measured ones. `ranks`: only these sizes.
    """
    forecasts: dict[str, tuple[SeriesForecast, ...]] = {}
    refusals = []
    for variant in dict.fromkeys(run.variant for run in runs if completed(run)):
        forecaster = Forecaster(runs, measured, variant, asked)
        for mode in asked.modes or forecaster.modes:
            try:
                forecasts[variant] = (*forecasts.get(variant, ()), forecaster.forecast(mode, ranks))
            except InputError as problem:
                refusals.append(f"No forecast of {mode.value} scaling{f' of {variant}' if variant else ''}: {problem}.")
    return forecasts, refusals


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
    ends = (run.log.heard for _, run in measured.finished)
    times = [end for end in ends if end]
    return datetime.fromtimestamp(choose(times)).astimezone().isoformat(timespec="seconds") if times else ""


def _notes_on_algorithms(measured: MeasuredRuns) -> Iterator[str]:
    """Otherwise a comparison of algorithms that no gradient takes would pass for a result."""
    sizes: dict[str, set[int]] = {}
    for planned, run in measured.finished:
        for note in run.notes:
            if planned.ranks > 1 and note.startswith("comm.algorithm="):
                sizes.setdefault(note, set()).add(planned.ranks)
    for note, ranks in sizes.items():
        yield f"With {ranks_in_words([*ranks])}, {note}."


def _notes_on_machines(measured: MeasuredRuns) -> Iterator[str]:
    nodes = [node for _, run in measured.finished for node in run.environment["nodes"]]
    processors = sorted({node.get("cpu", "unknown") for node in nodes})
    if len(processors) > 1:
        yield f"Runs were made on nodes with different processors: {', '.join(processors)}."
    together = {run.allocation.machine.nodes for _, run in measured.finished}
    if max(together, default=1) > 1:
        yield f"Up to {max(together)} nodes are containers or namespaces of one machine, and share its cores."
