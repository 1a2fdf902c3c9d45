"""Reads a run directory into a row of results.csv. summary.json decides how a run ended, never an exit code."""

from __future__ import annotations

from math import inf, prod
from pathlib import Path
from typing import Any, cast, get_args

from hpctrain.errors import HpctrainError
from hpctrain.run.saving.checkpoint_saver import SHARE
from hpctrain.run.summary import steady_rate
from hpctrain.run_dir.status import read_status
from hpctrain.study.results import Status, StudyRun
from hpctrain.study.runs.adopted_runs import FEWEST_STEPS, adopted_columns, too_few_steps
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.launch import command_of, has_ended, has_succeeded, last_words
from hpctrain.study.runs.script_runs import NO_RUN
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan
from hpctrain.study.runs.target import Target, read_lines
from hpctrain.study.scaling import PARTS

_SECONDS_OF_AN_HOUR = 3600
_TORN = (HpctrainError, LookupError, ValueError, TypeError, AttributeError, ArithmeticError)
"""Errors caused by files that are incomplete or have unexpected contents."""


def read_run(plan: StudyPlan, planned: PlannedRun, out: Path) -> StudyRun:
    """The result of a run in any state."""
    return _read(plan, planned, out)[0]


def finished_runs(plan: StudyPlan, out: Path) -> list[FinishedRun]:
    """Those of the planned runs that have finished."""
    return [*filter(None, (finished_run(plan, planned, out) for planned in plan.runs))]


def finished_run(plan: StudyPlan, planned: PlannedRun, out: Path) -> FinishedRun | None:
    """The run if it completed, placed as it was asked, and its directory is whole; else None."""
    run, finished = _read(plan, planned, out)
    return finished if run.status == "completed" else None


def _read(plan: StudyPlan, planned: PlannedRun, out: Path) -> tuple[StudyRun, FinishedRun]:
    """Read both files; the second matters only if the run completed according to the first."""
    summary = read_status(planned.run_dir(out)).summary or {}
    status, error = _status(summary, planned, out)
    if plan.script and not planned.run_dir(out).path.exists() and has_succeeded(planned.log(out)):
        error = NO_RUN
    elif status == "completed" and summary.get("timed_steps", FEWEST_STEPS) < FEWEST_STEPS:
        status, error = "failed", too_few_steps(summary["timed_steps"])
    elif plan.script and status == "completed" and summary.get("steps") == 0:
        status, error = "failed", "the script has made no step: call run.step() at the end of each"
    finished = FinishedRun(planned.run_dir(out), summary)
    row: dict[str, Any] = {}
    if status == "completed":
        try:
            row = _row(plan, planned, finished)
        except _TORN as problem:
            what = f"{problem} is missing" if isinstance(problem, KeyError) else str(problem)
            status, error = "failed", f"its run directory is not whole: {what}"
    run = StudyRun(
        **{
            "variant": planned.variant,
            "mode": planned.mode,
            "ranks": planned.ranks,
            "nodes": planned.nodes,
            "ranks_per_core": 1.0,
            "repeat": planned.repeat,
            "batch_size": planned.batch_size,
            "status": status,
            "command": command_of(plan, planned, out),
            "directory": planned.directory,
            "error": " ".join(error.split()),
            **row,
        }
    )
    return run, finished


def _status(summary: dict[str, Any], planned: PlannedRun, out: Path) -> tuple[Status, str]:
    """The status of the run, and the reason if it failed."""
    if not summary:
        return ("failed", last_words(planned.log(out))) if has_ended(planned.log(out)) else ("missing", "")
    status = summary.get("status")
    if status not in get_args(Status):
        return "failed", f"summary.json has the status {status!r}"
    place, asked = (summary.get("world_size"), summary.get("num_nodes")), (planned.ranks, planned.nodes)
    if status == "completed" and place != asked:
        return "failed", f"it ran with (ranks, nodes) = {place} instead of {asked}"
    return cast(Status, status), str(summary.get("error", ""))


def _row(plan: StudyPlan, planned: PlannedRun, finished: FinishedRun) -> dict[str, Any]:
    """The values of a completed run. Raises one of `_TORN` if its directory is incomplete."""
    summary, parts = finished.summary, finished.breakdown()
    lacking = [name for name in ("model", "data", "strategy", "gradient_sync", "num_weights") if name not in summary]
    if lacking:
        raise KeyError(*lacking)
    seconds = None
    if plan.target:
        seconds = Target.of(plan.target).seconds(read_lines(finished.run_dir.metrics))
    nodes = summary["num_nodes"]
    if plan.script:  # its length is only known if nothing has limited it
        steps_per_epoch = summary["steps"] / summary["epochs"] if summary["epochs"] else None
        steps_per_epoch = finished.epoch_ends.get("steps_per_epoch", steps_per_epoch)
        is_limited = any(setting.startswith("training.max_steps=") for setting in planned.settings)
        training_steps = None if is_limited else summary["steps"]
    else:
        steps_per_epoch = summary["steps"] / summary["epochs"]
        training_steps = planned.max_steps or finished.job.training.epochs * steps_per_epoch
    return {
        "nodes": nodes,
        "ranks_per_core": finished.allocation.ranks_per_core,
        "batch_size": finished.batch_size,
        "samples_per_step": finished.samples_per_step(),
        "steps": summary["steps"],
        "startup_seconds": summary["startup_seconds"],
        "train_seconds": summary["train_seconds"],
        "step_seconds": _number(finished.step_seconds()),
        "step_seconds_p90": _number(summary["step_seconds"]["p90"]),
        **{name: parts[name] for name in PARTS if not finished.trainer},
        "samples_per_second": _number(summary["samples_per_second"]) and steady_rate(summary),
        "peak_rss_bytes": max(summary["peak_rss_bytes"]),
        "bytes_sent": None if finished.trainer else max(summary["bytes_sent"]),
        "seconds_to_target": seconds,
        "node_hours_to_target": None if seconds is None else seconds * nodes / _SECONDS_OF_AN_HOUR,
        "steps_per_epoch": steps_per_epoch,
        "training_steps": training_steps,
        "cores": finished.cores,
        "gpus": finished.gpus,
        "final": summary["final"],
        "step_seconds_median": _number(summary["step_seconds"]["median"]),
        "device": finished.device,
        "trains_apart": finished.trains_apart,
        **dict(zip(("slowest_rank", "slowest_part", "slowest_excess"), finished.slowest_rank() or (), strict=False)),
        **_usage(finished),
        **_pauses(finished, steps_per_epoch),
        **(adopted_columns(plan, finished) if finished.trainer else {}),
    }


def _usage(finished: FinishedRun) -> dict[str, Any]:
    """None for what the summaries of earlier versions lack."""
    summary, nodes = finished.summary, finished.environment["nodes"]
    energy, wall, flops = (
        summary.get("energy") or {},
        summary.get("wall_seconds"),
        summary.get("model_flops_per_sample"),
    )
    return {
        **{name: _number(summary.get(name)) for name in ("warm_up_seconds", "other_load")},
        "other_seconds": wall and max(0.0, wall - summary["startup_seconds"] - summary["train_seconds"]),
        "ranks_per_replica": prod(degree for _, degree in finished.mesh),
        "node_memory_bytes": max(sum(summary["peak_rss_bytes"][rank] for rank in node["ranks"]) for node in nodes),
        "peak_gpu_bytes": _number(max(summary.get("peak_gpu_bytes", ()), default=None)),
        "model_flops_per_second": flops and flops * steady_rate(summary),
        **{name: _number(energy.get(name)) for name in ("joules", "watts", "joules_per_sample")},
        "energy_source": str(energy.get("source", "")),
    }


def _pauses(finished: FinishedRun, steps_per_epoch: float | None) -> dict[str, Any]:
    """Evaluations, saves and ends of epochs as a long run will have them. Earlier versions have not timed them."""
    summary, step = finished.summary, finished.step_seconds()
    columns: dict[str, Any] = {}
    ends = finished.epoch_ends
    if ends.get("count") and step:
        seconds = ends["seconds"]
        if not (finished.trainer or finished.job.checkpoint.every_steps or finished.job.checkpoint.every_minutes):
            seconds += ends["save_seconds"]  # by run.save() or checkpoint.keep_best
        columns["epoch_end_seconds"] = max(0.0, seconds / ends["count"] - (finished.first_step_seconds() or step))
        if finished.is_own_loop:  # a job's settings tell how often its work comes
            columns |= {"num_epoch_ends": ends["count"], "epoch_end_spread": ends.get("spread_seconds")}
    if (evaluations := summary.get("pauses", {}).get("evaluations")) and step:
        seconds = evaluations["seconds"] / evaluations["count"]
        # Of a script only the past is known, and its last evaluation may be its only one.
        is_only_final = evaluations["count"] == 1 and evaluations["last_step"] == summary["steps"]
        per_step = 0.0 if is_only_final else evaluations["count"] / summary["steps"]
        if ends:
            per_step = 1 / ends.get("steps_per_evaluation", inf)
        if not finished.is_own_loop:
            training = finished.job.training
            every = training.evaluate_every_steps or training.evaluate_every * (steps_per_epoch or 0)
            per_step = 1 / every if every else 0.0
        columns |= {"evaluation_seconds": seconds, "evaluation_share": per_step * seconds / step}
    if saves := summary.get("pauses", {}).get("saves"):
        seconds, settings = saves["seconds"] / saves["count"], finished.job.checkpoint
        every_seconds = 60 * settings.every_minutes
        if not (every_seconds or settings.every_steps):  # as checkpoint.automatic, which the study has turned off
            every_seconds = min(max(seconds / SHARE, 60), 30 * 60)
        columns |= {
            "save_seconds": seconds,
            "save_every_steps": settings.every_steps,
            "save_every_seconds": every_seconds,
        }
    return columns


def _number(value: object) -> float | None:
    """Keeps None, because a run with few steps has timed none. Raises TypeError for anything else."""
    if value is not None and not isinstance(value, int | float):
        raise TypeError(f"{value!r} is not a number")
    return value
