"""`study request`: the node-, core- and GPU-hours of planned jobs, with arithmetic that a reviewer can repeat."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from statistics import fmean

from hpctrain.base import formatting
from hpctrain.errors import DataError, InputError
from hpctrain.job.limits import RANKS, check_count
from hpctrain.study.forecast import LEAST_EFFICIENCY, Scaling, growth
from hpctrain.study.report.caveats import caveats, serious_caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.proposal import FARTHEST, measured_on, roughly
from hpctrain.study.results import Method, RequestedHours
from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.forecaster import Forecaster
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.options import ForecastOptions, RequestOptions
from hpctrain.study.runs.study_plan import StudyPlan
from hpctrain.study.scaling import Estimate, ScalingPoint, Series
from hpctrain.study.verdict import job_sizes

_SPARE_STEPS = 10  # after the end of an epoch, because a profiler slows the last steps of a script


@dataclass(frozen=True)
class _RequestedJob:
    """A planned job.

    Attributes:
        batch: the samples of a full step.
        samples: the mean in the steps of `seconds`.
        nearest: the measured size that gives it set-up, memory and files.
    """

    nodes: int
    ranks: int
    batch: int
    samples: float
    seconds: Estimate
    nearest: ScalingPoint
    method: Method

    @property
    def is_forecast(self) -> bool:
        return self.method is not Method.MEASURED


def compute_request(plan: StudyPlan, out: Path, asked: RequestOptions) -> RequestedHours:
    """Only reads `out`. Raises InputError for a job that was not measured and cannot be forecast."""
    study = collect(plan, out, ForecastOptions())
    if asked.variant:
        names = Findings.of(study).names
        runs = tuple(run for run in study.runs if asked.variant in (run.variant, names[run.variant]))
        if not runs:
            raise InputError(f"--variant {asked.variant}: the study has {'; '.join(names.values()) or 'no variants'}")
        study = replace(study, name=f"{study.name} ({names[runs[0].variant] or asked.variant})", runs=runs)
    found = Findings.of(study)
    if not found.series:
        raise DataError(f"{out} has no completed run")
    return _ComputeRequest(found, plan, out, asked).request()


class _ComputeRequest:
    def __init__(self, found: Findings, plan: StudyPlan, out: Path, asked: RequestOptions) -> None:
        self._found, self._plan, self._out, self._asked = found, plan, out, asked
        self._notes: list[str] = []
        self._warnings: list[str] = []  # notes that make the hours unfit to quote; the page shows them too
        self._totals: dict[str, list[float]] = {}
        self._table: list[tuple[str, ...]] = []
        self._reserve = 0.0  # node-hours from the forecasts to the upper ends of their intervals
        self._planned: list[str] = []  # parts of a sentence
        self._node_hours_range = (0.0, 0.0)
        main = next((series for series in found.headline if series.mode is asked.mode), found.main)
        if asked.mode not in (None, main.mode):
            raise InputError(f"--mode: the study has only measured {main.mode.value} scaling")
        advised = job_sizes(main)["largest"]
        self._nodes = asked.nodes or {"largest": advised.nodes}
        most = max(self._nodes.values())
        full = main.worlds[0].runs[0].ranks_of_full_node or 0
        full = full or max((world.ranks_per_node for world in main.worlds if not world.is_crowded), default=0)
        self._per_node = asked.ranks_per_node or (full if most > 1 else 0) or advised.ranks_per_node
        check_count(most * self._per_node, RANKS, f"ranks ({most:,} nodes x {self._per_node:,} ranks per node)")
        self._series = self._series_for(main, most * self._per_node)
        self._subject = f"{found.subject}, {self._series.mode.value} scaling"

    def _series_for(self, main: Series, ranks: int) -> Series:
        """With all its sizes, also those that do not fill a node."""
        by_mode, first = {series.mode: series for series in self._found.lead}, main.worlds[0]
        replicas = ranks // (first.runs[0].ranks_per_replica or 1)
        if main.mode is Scaling.WEAK or not 0 < first.batch_size < replicas or ranks <= main.worlds[-1].ranks:
            return by_mode[main.mode]
        if self._asked.mode or Scaling.WEAK not in by_mode:
            return by_mode[main.mode]  # the forecast refuses it, unless the program may split its model
        problem = f"{ranks:,} ranks cannot share the {first.batch_size:,} samples of a step in strong scaling"
        self._notes.append(f"The batch grows with the job, at every size, because {problem}.")
        return by_mode[Scaling.WEAK]

    def request(self) -> RequestedHours:
        jobs = {name: self._with_asked_data(self._job(nodes)) for name, nodes in self._nodes.items()}
        factor = 1 + self._asked.margin / 100
        lines = [*self._arithmetic(jobs, factor)]
        paragraph = self._paragraph([*jobs.values()], factor) + self._omissions([*jobs.values()])
        lines.append("\nFor the proposal, in place of the plan in the report's paragraph")
        lines.append(textwrap.fill(paragraph, 100, break_on_hyphens=False) + "\n")
        warnings = tuple(dict.fromkeys(self._warnings))
        # Those that decide come last, where a terminal leaves them in view.
        deciding = [*warnings, *(caveat.warning for caveat in serious_caveats(self._found))]
        others = [*self._notes, *(caveat.warning for caveat in caveats(self._found))]
        lines += _list("Assumptions", [note for note in others if note not in deciding])
        lines += _list("Before you quote these hours", deciding)
        head = ("job", "nodes", "runs", "steps per run", "hours per run", *self._totals)
        totals = (_written(sum(hours) * factor) for hours in self._totals.values())
        total = (f"total with {self._asked.margin}% margin", "", "", "", "", *totals)
        rows = (head, *self._table, total)
        return RequestedHours("\n".join(lines), paragraph, rows, self._series.variant, self._subject, warnings)

    def _arithmetic(self, jobs: Mapping[str, _RequestedJob], factor: float) -> Iterator[str]:
        yield f"Compute time for {self._subject}"
        for (name, job), runs in zip(jobs.items(), self._asked.runs * len(jobs), strict=False):
            size = f"{formatting.count(job.nodes, 'node')}, {formatting.count(job.ranks, 'rank')}"
            if job.batch:
                size += f", {formatting.count(job.batch, 'sample')} a step"
            if round(job.samples) != job.batch:
                size += f", {job.samples:,.0f} on average"
            yield f"\n{name.capitalize()} job: {size} ({'FORECAST' if job.is_forecast else 'measured'})"
            yield from (f"  {what:<12}{text}" for what, text in self._rows(name, job, runs))
        if self._reserve:
            self._add_hours(("reserve for forecasts", "", "", "", ""), self._reserve, job.nearest)
        yield (
            f"\nRequest, with {self._margin}" + " (rests on a FORECAST)" * any(job.is_forecast for job in jobs.values())
        )
        for unit, hours in self._totals.items():
            terms = " + ".join(map(_written, hours))
            terms = f"({terms})" if len(hours) > 1 else terms
            yield f"  {unit:<12}{terms} x {factor:g} = {_written(sum(hours) * factor)}"
        low, high = (_written(hours * factor) for hours in self._node_hours_range)
        if low != high:
            yield f"  {'range':<12}{low} to {high} node-hours, by the intervals of the steps"

    def _add_hours(self, cells: Sequence[str], node_hours: float, world: ScalingPoint) -> None:
        """Add them to the totals, and to the table in a row that begins with `cells`."""
        for unit, number in {"node": 1, **self._charged(world)}.items():
            self._totals.setdefault(f"{unit}-hours", []).append(_rounded(node_hours * number))
        self._table.append((*cells, *(_written(hours[-1]) for hours in self._totals.values())))

    @property
    def _margin(self) -> str:
        margin = f"{self._asked.margin}% for failed runs"
        if self._reserve:
            return f"{_written(self._reserve)} node-hours for the upper end of the forecast and {margin}"
        return margin

    def _omissions(self, jobs: Sequence[_RequestedJob]) -> str:
        """The end of the paragraph, on what was not timed. The notes get the advice."""
        if self._found.study.is_imported:
            self._notes.append("Raise --margin by the share of validation and saves, unless the table's times hold it.")
            return " Work that is done once an epoch, such as validation and saves, was not timed separately."
        if self._plan.script:
            steps = min(job.nearest.most("steps") for job in jobs)
            self._notes.append(
                f"The hours lack what the script does less often than once in {steps:,} steps. Its own saves are not "
                "charged, unless they came with the timed steps or ends of epochs: raise --margin by their share."
            )
        worlds = [job.nearest for job in jobs if self._steps(job) > self._steps_per_epoch(job)]
        worlds = [world for world in worlds if world.runs[0].epoch_end_seconds is None]
        if not worlds:
            return ""
        fact = "No end of an epoch was timed"
        advice = "enough --steps for several epochs or validations"
        if all(world.is_within_first_epoch for world in worlds):
            fact = "No epoch ended in the measured runs"
            advice = f"--steps {max(round(world.steps_per_epoch) for world in worlds) + _SPARE_STEPS} or more"
        self._warnings.append(f"{fact}: repeat the study in a new directory, with {advice}.")
        work = "restarting the loader" if worlds[0].median("evaluation_share") else "validation and saves"
        return f" {fact}, so these hours may lack work that is done once an epoch, such as {work}."

    def _paragraph(self, jobs: Sequence[_RequestedJob], factor: float) -> str:
        amounts = [f"{_written(sum(hours) * factor)} {unit}" for unit, hours in self._totals.items()]
        others = f" ({', '.join(amounts[1:])})" if amounts[1:] else ""
        margin = f"Including {self._margin}, we"
        largest = self._series.uncrowded[-1]
        basis = f"We measured the time of a step{measured_on(self._found)}."
        basis = " ".join([basis, *(caveat.for_proposal for caveat in serious_caveats(self._found))])
        far = [job for job in jobs if job.ranks > FARTHEST * largest.ranks]
        for method in (Method.TREND, Method.COST_MODEL):
            if near := [job for job in jobs if job.method is method and job not in far]:
                basis += f" Times on {_nodes(near)} are forecast by a {method.value} fitted to our runs."
        if far:
            basis += (
                f" Our largest run had {formatting.count(largest.ranks, 'rank')}, too few for a forecast of "
                f"{_nodes(far)}: those times are a rough estimate, which we will check first."
            )
            self._warnings.append(
                f"Measure more ranks before you quote a job of over {FARTHEST} times the measured size."
            )
        return (
            f"We plan {formatting.listed(self._planned)}, for {self._subject}. {basis} "
            f"{margin if self._asked.margin else 'We'} request {amounts[0]}{others}."
        )

    def _job(self, nodes: int) -> _RequestedJob:
        series, ranks = self._series, nodes * self._per_node
        # A smaller job has no less memory in a rank.
        nearest = next((world for world in reversed(series.uncrowded) if world.ranks <= ranks), series.uncrowded[0])
        asked = ForecastOptions(link=self._asked.link or self._plan.forecast.link, ranks_per_node=self._per_node)
        forecaster = Forecaster(self._found.study.runs, MeasuredRuns.of(self._plan, self._out), series.variant, asked)
        try:
            forecast = forecaster.forecast(series.mode, [ranks])
        except InputError as problem:
            size = f"{formatting.count(nodes, 'node')} with {formatting.count(ranks, 'rank')}"
            raise InputError(f"{size} were not measured, and have no forecast: {problem}") from None
        (point,) = forecast.points
        # Reports show the median of the repeats, but slow runs are charged too.
        mean = fmean(run.step_seconds or 0.0 for run in nearest.runs)
        if point.method is Method.MEASURED:
            self._notes += forecast.notes
            seconds = _around(mean, nearest.seconds)
            return _RequestedJob(
                nodes, ranks, nearest.batch_size, nearest.samples_per_step, seconds, nearest, point.method
            )
        self._notes += [
            f"FORECAST marks what comes from the {point.method.value}. {point.method.meaning} Set-up, memory, power, "
            "ends of epochs and files are based on the next smaller measured size.",
            *forecast.notes,
        ]
        if ranks < nearest.ranks:
            self._warnings.append(f"No run has completed on fewer than {nearest.ranks:,} ranks: it may not fit there.")
        if point.seconds.high > 2 * point.seconds.value:
            # The interval widens with the distance, so advise a size near the job that has not been measured.
            advised = min(nodes, max(2 * nearest.nodes, nodes // 4))
            self._warnings.append(
                f"On {formatting.count(nodes, 'node')} a step may take over twice its forecast, so a reserve for that "
                f"exceeds the planned hours: measure {formatting.count(advised, 'node')} before you apply."
            )
        if point.batch_size > (most := nearest.steps_per_epoch * nearest.samples_per_step) > 0:
            self._warnings.append(
                f"A step of {point.batch_size:,} samples needs more data: the training set of the study has at most "
                f"{most:,.0f}."
            )
        seconds = _around(point.seconds.value * mean / nearest.seconds.value, Estimate(*point.seconds, 0))
        return _RequestedJob(nodes, ranks, point.batch_size, point.samples_per_step, seconds, nearest, point.method)

    def _with_asked_data(self, job: _RequestedJob) -> _RequestedJob:
        """Epochs of another size or data set have other short batches. Their samples cost the same as the timed ones.

        That does not hold for a batch above the size of the data, whose step is charged in full.
        """
        asked, world = self._asked, job.nearest
        has_other_epochs = asked.samples_per_epoch or (asked.epochs and job.batch != world.batch_size)
        if not has_other_epochs or not world.median("samples_per_step"):
            return job
        data_size = asked.samples_per_epoch or _data_size(world)
        if data_size < job.batch or self._steps_per_epoch(job) != _steps_for(data_size, job.batch):
            return job
        samples = data_size / self._steps_per_epoch(job)
        return replace(job, samples=samples, seconds=job.seconds.times(samples / job.samples))

    def _steps_per_epoch(self, job: _RequestedJob) -> int:
        """0 if they are not known."""
        if self._asked.samples_per_epoch:
            return _steps_for(self._asked.samples_per_epoch, job.batch)
        world, first = job.nearest, self._series.worlds[0]
        steps = round(world.steps_per_epoch)
        # Without a DistributedSampler, more ranks do not shorten an epoch.
        is_fixed = _data_size(first) != _data_size(world) and round(first.steps_per_epoch) == steps
        if is_fixed or job.batch == world.batch_size:
            return steps
        return _steps_for(_data_size(world), job.batch)

    def _steps(self, job: _RequestedJob) -> int:
        asked = self._asked
        if asked.samples:
            return _steps_for(asked.samples, job.samples)
        if asked.epochs:
            if not self._steps_per_epoch(job):
                raise InputError("--epochs: the study does not know how long an epoch is: add --samples-per-epoch N")
            return asked.epochs * self._steps_per_epoch(job)
        if not asked.steps and (job.batch != job.nearest.batch_size or not job.nearest.training_steps):
            raise InputError("the study does not know how long such a run is: add --steps, --samples or --epochs")
        return asked.steps or round(job.nearest.training_steps)

    def _rows(self, name: str, job: _RequestedJob, runs: int) -> Iterator[tuple[str, str]]:
        """Each line computes with the rounded numbers that those before it show."""
        world, mark = job.nearest, "  FORECAST" * job.is_forecast
        steps, per_epoch = self._steps(job), self._steps_per_epoch(job)
        step, setup = _rounded(job.seconds.value), _rounded(world.setup_seconds)
        pauses = {kind: _rounded(seconds) for kind, seconds in world.pause_seconds(steps, step, per_epoch).items()}
        besides = setup + sum(pauses.values())
        wall = _rounded((besides + steps * step) / 3600)
        hours = _rounded(runs * job.nodes * wall)
        yield "step", f"{job.seconds.text(formatting.seconds)}{self._efficiency(job)}{mark}"
        yield from self._pause_rows(world, pauses, steps, step)
        if "epoch ends" in pauses:
            each = formatting.seconds(world.median("epoch_end_seconds"))
            yield "epoch ends", f"{steps // per_epoch:,} x {each}, one in {formatting.count(per_epoch, 'step')}{mark}"
        terms = [f"{steps:,} steps x {_written(step)} s", *(f"{_written(pauses[kind])} s {kind}" for kind in pauses)]
        if setup:
            terms.insert(0, f"{_written(setup)} s set-up")
        yield "wall time", f"{' + '.join(terms)} = {_written(wall)} h{mark}"
        limit = self._asked.hours_per_job
        each_run = ceil(wall / limit)
        of_run = f"{formatting.count(each_run, 'job')} of at most {limit} h"
        yield "jobs", f"{formatting.count(runs, 'run')} x {of_run} = {runs * each_run:,}{mark}"
        length = f"{steps:,} steps"
        if self._asked.epochs:
            length = f"{formatting.count(self._asked.epochs, 'epoch')} ({length})"
        elif self._asked.samples:
            length = f"{self._asked.samples:,} samples ({length})"
        self._planned.append(
            f"{formatting.count(runs, 'run')} of {length} on {formatting.count(job.nodes, 'node')} "
            f"(about {roughly(wall * 3600)}{' each' * (runs > 1)})"
        )
        low, high = (runs * job.nodes * (besides + steps * end) / 3600 for end in (job.seconds.low, job.seconds.high))
        self._node_hours_range = self._node_hours_range[0] + low, self._node_hours_range[1] + high
        counts = f"{formatting.count(runs, 'run')} x {formatting.count(job.nodes, 'node')}"
        yield "node-hours", f"{counts} x {_written(wall)} h = {_written(hours)}{mark}"
        if job.is_forecast:
            name += " (forecast)"
            if self._asked.margin:
                self._reserve = _rounded(self._reserve + max(0.0, high - hours))
        self._add_hours((name, f"{job.nodes:,}", f"{runs:,}", f"{steps:,}", _written(wall)), hours, world)
        for unit, number in self._charged(world).items():
            product = f"{_written(hours)} node-hours x {formatting.count(number, unit)}"
            yield f"{unit}-hours", f"{product} = {_written(hours * number)}{mark}"
        if memory := world.most("node_memory_bytes") * self._per_node / world.ranks_per_node:
            yield "memory", f"{formatting.size(memory)} per node, {formatting.size(memory * job.nodes)} in all{mark}"
        measured = world.runs[0]
        if kept := self._found.study.storage(measured).kept(steps / (measured.steps or 1), job.ranks / world.ranks):
            each = f"{formatting.count(runs, 'run')} x {formatting.size(kept.size)}"
            yield "storage", f"{each} = {formatting.size(runs * kept.size)}, without the data set{mark}"
        if self._per_node == world.ranks_per_node and (
            kilowatts := _rounded(world.energy("watts") / world.nodes / 1e3)
        ):
            product = f"{_written(hours)} node-hours x {_written(kilowatts)} kW ({world.energy_source})"
            yield "energy", f"{product} = {_written(hours * kilowatts)} kWh{mark}"
        if each_run > 1:
            self._notes.append("A run that exceeds the centre's time limit continues from its checkpoint in a new job.")

    def _pause_rows(
        self, world: ScalingPoint, pauses: Mapping[str, float], steps: int, step: float
    ) -> Iterator[tuple[str, str]]:
        if "evaluations" in pauses:
            each = f"{formatting.seconds(world.median('evaluation_seconds'))} each"
            yield (
                "evaluations",
                f"{each}, {formatting.percent(pauses['evaluations'] / steps / step)} of the steps' time",
            )
        if "saves" in pauses:
            yield "saves", f"{world.num_saves(steps, step):,} x {formatting.seconds(world.median('save_seconds'))}"
        if not (pauses or self._plan.script or self._plan.timings):
            self._notes.append(
                "These runs have not timed evaluations and saves, which may take more than the margin: repeat the "
                "study with this version of hpctrain, in a new directory."
            )

    def _efficiency(self, job: _RequestedJob) -> str:
        """Relative to the fewest measured nodes with as many ranks each."""
        base = next((world for world in self._series.worlds if world.ranks == world.nodes * self._per_node), None)
        if base is None or base.ranks >= job.ranks:
            return ""
        times = growth((base.ranks, base.samples_per_step), (job.ranks, job.samples))
        share = base.seconds.value / job.seconds.value / times
        if share < LEAST_EFFICIENCY:
            self._notes.append(f"On {job.nodes:,} nodes more than half of the time is lost: consider a smaller job.")
        return f", efficiency {formatting.percent(share)} relative to {formatting.count(base.nodes, 'node')}"

    def _charged(self, world: ScalingPoint) -> dict[str, int]:
        """The cores and GPUs of a whole node."""
        node = (self._found.study.environment.get("nodes") or [{}])[0]
        cores, gpus = self._asked.cores_per_node, self._asked.gpus_per_node
        if self._found.study.is_imported and world.gpus:
            gpus = gpus or self._per_node
        if gpus and world.runs[0].device == "CPUs":
            self._warnings.append(
                "The runs computed on CPUs, so these GPU-hours charge for idle GPUs, and say nothing about the speed "
                "of one: run the study on GPUs."
            )
        if self._found.study.is_imported and not (cores or gpus):
            self._notes.append("For core- and GPU-hours, give --cores-per-node and --gpus-per-node.")
        elif not (cores or self._found.study.is_imported):
            self._notes.append(
                "Core- and GPU-hours are for the nodes as the runs saw them. If the centre charges for others, give "
                "--cores-per-node and --gpus-per-node."
            )
        used = round(world.cores / world.ranks * self._per_node)
        if not world.gpus and 0 < 2 * used <= cores:
            self._notes.append(
                f"These jobs use {used:,} of the {cores:,} cores that a node is charged for. For the hours of full "
                "nodes, run the study on one of them."
            )
        units = {"core": cores or node.get("cores", 0), "GPU": gpus or (world.gpus and len(node.get("gpus", ())))}
        return {unit: number for unit, number in units.items() if number}


def _list(title: str, notes: Sequence[str]) -> list[str]:
    """The lines of a list, which ends with an empty line; none without notes."""
    wrapper = textwrap.TextWrapper(100, initial_indent="- ", subsequent_indent="  ", break_on_hyphens=False)
    return [title, *map(wrapper.fill, dict.fromkeys(notes)), ""] if notes else []


def _data_size(world: ScalingPoint) -> int:
    """The samples of an epoch in the study; a little more if no short last batch was timed."""
    return round(round(world.steps_per_epoch) * world.samples_per_step)


def _steps_for(samples: int, samples_per_step: float) -> int:
    if not samples_per_step:
        raise InputError("the study does not know the samples of a step: give the length of a run with --steps")
    return ceil(samples / samples_per_step)


def _around(value: float, interval: Estimate) -> Estimate:
    return Estimate(value, min(value, interval.low), max(value, interval.high), interval.num_runs)


def _nodes(jobs: Sequence[_RequestedJob]) -> str:
    return formatting.listed([*dict.fromkeys(formatting.count(job.nodes, "node") for job in jobs)])


def _rounded(value: float) -> float:
    return round(value) if value >= 100 else float(f"{value:.3g}")


def _written(value: float) -> str:
    return formatting.number(_rounded(value))
