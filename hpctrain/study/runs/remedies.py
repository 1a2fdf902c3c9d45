"""Why a series loses efficiency, what to try, and the command of a study that compares that remedy."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import chdir, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from hpctrain.base.formatting import count, percent
from hpctrain.base.formatting import seconds as in_seconds
from hpctrain.base.printable import shell_line
from hpctrain.errors import InputError
from hpctrain.study.forecast import Scaling
from hpctrain.study.results import Remedy, StudyRun
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan
from hpctrain.study.runs.variants import settings_of, variants_of
from hpctrain.study.scaling import WORK, ScalingPoint, Series, all_series

_NEARLY_IDEAL = 0.95
_MUCH_READING = 0.25  # of a step: worth a remedy even if it scales
_CLEARLY_LONGER = 1.15
_REPLACED_OPTIONS = ("--ranks", "--out", "--mode", "--compare", "--forecast", "--link")
_ADVICE_FOR_SCRIPTS = {
    "reading": "Give the loader more workers, or copy the data to each node's local disk",
    "communication": "Give each rank more samples in a step, or compress the gradients",
    "a slow rank": "Check that rank's node and its share of the work",
    "too small a batch": "Raise the global batch, or use fewer ranks",
    "contention": "Give each rank cores of its own, also for its loader, or put fewer ranks on a node",
}


def remedies(plan: StudyPlan, out: Path, runs: Sequence[StudyRun], measured: MeasuredRuns) -> Iterator[Remedy]:
    """One for each series that loses efficiency, or that mostly waits for its data."""
    by_directory = {planned.directory: (planned, run) for planned, run in measured.finished}
    every_series = all_series(runs)
    weak = {series.variant: series for series in every_series if series.mode is Scaling.WEAK}
    for series in every_series:
        world = series.conclusive[-1]
        if world.runs[0].directory not in by_directory:  # it was imported
            continue
        planned, run = by_directory[world.runs[0].directory]
        cause, finding = _cause(series, world, run, weak.get(series.variant))
        if not finding:
            continue
        advice = _ADVICE_FOR_SCRIPTS.get(cause, "")
        comparison: list[str] = []
        if cause and not (run.is_own_loop or run.trainer):
            advice, comparison = _for_job(plan, planned, run, cause) or (advice, [])
        if advice:
            finding += f" {advice}. " + ("This compares it:" if comparison else "Then measure again:")
        command = _command(plan, out, series, world, comparison) if advice else ""
        yield Remedy(series.variant, series.mode, cause, finding, command)


def _cause(series: Series, world: ScalingPoint, run: FinishedRun, weak: Series | None) -> tuple[str, str]:
    """Its name, which is empty if it is not known, and the evidence in sentences."""
    first, limit = series.worlds[0], series.limit()
    size = count(world.ranks, "rank")
    if limit is None or world.efficiency.value >= _NEARLY_IDEAL:
        share = world.parts["data"] / world.seconds.value
        if share < _MUCH_READING:
            return "", ""
        return "reading", f"On {size}, waiting for data takes {percent(share)} of a step."
    lost = f"On {size} the efficiency is {percent(world.efficiency.value)}, and {percent(limit.share)} of the loss is"
    if series.base.ranks != first.ranks:  # the report's efficiency leaves out the loss inside a node
        lost = f"From {count(first.ranks, 'rank')} to {size}, {percent(limit.share)} of the loss is"

    def change(*parts: str) -> str:
        before, after = (in_seconds(sum(each.parts[part] for part in parts)) for each in (first, world))
        return f"{after} of a step, and {before} on {count(first.ranks, 'rank')}"

    if limit.part == "data":
        return "reading", f"{lost} reading: ranks wait for data for {change('data')}."
    if world.runs[0].compute is None:
        reading = "Its loader was not timed" if world.runs[0].data is None else f"The loader takes {change('data')}"
        return "", f"{lost} outside of the loader, in steps that could not be split. {reading}."
    if limit.part == "communication":
        return "communication", f"{lost} communication, which takes {change('communication')}."
    if limit.part == "waiting":
        slowest = world.runs[0].slowest_rank
        who = "Another rank is the slowest in each step or run"
        if slowest is not None and all(each.slowest_rank == slowest for each in world.runs):
            node = next(node["name"] for node in run.environment["nodes"] if slowest in node["ranks"])
            what = "waiting for data" if world.runs[0].slowest_part == "data" else "computing"
            who = (
                f"Rank {slowest} on {node} spends {in_seconds(world.median('slowest_excess'))} more {what} than others"
            )
        return "a slow rank", f"{lost} waiting for a slow rank. {who}."
    work = change(*WORK)
    is_contention = _is_contention(series, world, weak)
    if is_contention:
        return "contention", f"{lost} slower computing, as when ranks share memory bandwidth or cores: it takes {work}."
    samples = count(-(-round(world.samples_per_step) // world.ranks), "sample")
    finding = f"{lost} work that does not shrink with a batch of {samples} on a rank: {work}."
    if is_contention is None:
        finding += " If a larger batch does not help, the ranks slow each other: weak scaling would show that."
    return "too small a batch", finding


def _is_contention(series: Series, world: ScalingPoint, weak: Series | None) -> bool | None:
    """Whether computing is lost because ranks slow each other, rather than to a smaller batch; None if either fits."""
    first = series.worlds[0]
    if series.mode is Scaling.WEAK or not world.batch_size:
        return True
    # In weak scaling a rank keeps its batch, so its slowdown is contention alone.
    of_weak = {each.ranks: _work(each) for each in weak.conclusive} if weak else {}
    if of_weak.get(first.ranks) and of_weak.get(world.ranks):
        alone = _work(world) * of_weak[first.ranks] / of_weak[world.ranks]
        ideal = _work(first) * first.ranks / world.ranks
        return _work(world) - alone > alone - ideal
    if _work(world) > _CLEARLY_LONGER * min(map(_work, series.conclusive)):  # although a rank has fewer samples
        return True
    return None


def _work(world: ScalingPoint) -> float:
    return sum(world.parts[part] for part in WORK)


def _for_job(plan: StudyPlan, planned: PlannedRun, run: FinishedRun, cause: str) -> tuple[str, list[str]] | None:
    """The first remedy whose settings this job accepts, and their option."""
    data, training, parallel = run.job.data, run.job.training, run.job.parallel
    name = "batch_size" if planned.mode is Scaling.STRONG else "batch_per_rank"
    batch = getattr(training, name)
    larger_batch = ("Try a larger batch, and check what it learns", f"training.{name}={batch},{4 * batch}")
    workers = ("Try more workers that read", f"data.workers={data.workers},{max(4, 2 * data.workers)}")
    compression = ("Try gradients of 16 bits", "parallel.compression=none,bf16")
    candidates = {
        "reading": [
            workers,
            *([("Try a copy of the data on each node", "run.stage=none,node")] if run.job.run.stage == "none" else []),
            ("Try reading further ahead", f"data.prefetch={data.prefetch},{max(4, 4 * data.prefetch)}"),
        ],
        "communication": [
            *([compression] if planned.nodes > 1 and parallel.compression == "none" else []),
            larger_batch,
        ],
        "a slow rank": [
            (
                "Check that rank's node and its share of the work. If it must stay, try updates that wait for no rank",
                f"parallel.strategy={parallel.strategy},parameter_server+parallel.consistency=asynchronous",
            )
        ],
        "too small a batch": [larger_batch],
    }
    for advice, values in candidates.get(cause, []):
        with suppress(InputError, OSError), chdir(plan.folder):
            for variant in variants_of([values]):
                plan.load_job(replace(planned, settings=(*planned.settings, *variant)))
            return advice, ["--compare", values]
    return None


def _command(plan: StudyPlan, out: Path, series: Series, world: ScalingPoint, comparison: Sequence[str]) -> str:
    """The study's own, for only this series and the two sizes that show its loss."""
    words = shlex.split(plan.command)
    end = words.index("--") if "--" in words else len(words)
    kept = [
        word
        for before, word in pairwise(["", *words[:end]])
        if before not in _REPLACED_OPTIONS and word.partition("=")[0] not in (*_REPLACED_OPTIONS, "--mix-code")
    ]
    sizes = ",".join(map(str, sorted({series.worlds[0].ranks, world.ranks})))
    mode = next(planned.mode for planned in plan.runs if planned.directory == world.runs[0].directory)
    options = ["--ranks", sizes, *["--mode", mode.value] * (mode is series.mode)]  # a script's batch chooses its mode
    name = "-".join(filter(None, [series.mode.value, re.sub(r"[^\w.]+", "-", series.variant), "remedy"]))
    options += ["--out", f"{out.resolve()}-{name}"]
    study = shell_line([*kept, *settings_of(series.variant), *options, *comparison, *words[end:]])
    return f"{shell_line(['cd', plan.folder])} && {study}"
