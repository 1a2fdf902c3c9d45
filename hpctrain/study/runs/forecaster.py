"""`Forecaster`: gives each size of a variant its time, by the first method that can tell it.

measured     the size was run, with a core for each rank. Nothing replaces that
trend        see `study/trend.py`. It needs only whole steps, so it serves scripts and imported timings too
cost model   for what a trend cannot tell: a network after runs on one node, another link, other ranks on a node, or a
             mode that was not run. It is scaled to meet the largest measured size
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property

from hpctrain.base.formatting import count, percent
from hpctrain.costs.links import LINKS, Link, link_of, split_ports
from hpctrain.errors import DataError, InputError
from hpctrain.study.fit import Fit, fit
from hpctrain.study.forecast import Range, Scaling, forecast, growth, pays_up_to, world_sizes
from hpctrain.study.results import Method, SeriesForecast, SizeForecast, StudyRun
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.scaling import ScalingPoint, all_series
from hpctrain.study.trend import MeasuredSize, Trend, coverage_text

_ASSUMED_LINK = "hdr200"
_MOST_ERROR_OF_RATE = 0.15  # between a recorded port and a named one, whose rate is without headers


class Forecaster:
    """For one variant, of which a run has completed. Of `asked` it takes the link and the ranks of a node."""

    def __init__(self, runs: Iterable[StudyRun], measured: MeasuredRuns, variant: str, asked: ForecastOptions) -> None:
        self._measured, self._variant, self._asked = measured, variant, asked
        series = all_series(run for run in runs if run.variant == variant)
        self._worlds = {each.mode: each.uncrowded for each in series}
        self._largest = max((worlds[-1] for worlds in self._worlds.values()), key=lambda world: world.ranks)
        self._link = asked.link or (_ASSUMED_LINK if self._largest.nodes == 1 else "")
        self._ranks_per_node = (
            asked.ranks_per_node or self._largest.runs[0].ranks_of_full_node or self._measured_per_node
        )
        self._ranks_per_replica = self._largest.runs[0].ranks_per_replica or 1

    @property
    def modes(self) -> tuple[Scaling, ...]:
        """Those that were measured."""
        return tuple(self._worlds)

    @property
    def _measured_per_node(self) -> int:
        return self._largest.ranks_per_node

    def forecast(self, mode: Scaling, sizes: Sequence[int] = ()) -> SeriesForecast:
        """By default for the measured sizes, and doublings up to the largest that is asked. Raises InputError."""
        worlds = self._worlds.get(mode, ())
        trend = Trend([*map(_size, worlds)], mode) if worlds else None
        notes: list[str] = []
        points: list[SizeForecast] = []
        for ranks in sizes or self._default_sizes(mode):
            nodes = -(-ranks // self._ranks_per_node)
            batch_size, seconds, method = self._step(mode, trend, ranks, nodes, notes)
            if not points:
                first = _size(worlds[0]) if worlds else MeasuredSize(ranks, nodes, batch_size, seconds)
            ideal = first.seconds.value / growth((first.ranks, first.batch_size), (ranks, batch_size))
            efficiency = Range(ideal / seconds.value, ideal / seconds.high, ideal / seconds.low)
            filled = self._filled(mode, ranks, method)
            mean_step = Range(*(filled * each for each in seconds))
            points.append(SizeForecast(ranks, nodes, batch_size, mean_step, efficiency, method, filled * batch_size))
        last, reason = pays_up_to(((point.ranks, point.seconds, point.efficiency) for point in points), mode)
        largest = (worlds or [self._largest])[-1].ranks
        return SeriesForecast(
            mode, tuple(points), first.ranks, largest, last, reason, tuple(dict.fromkeys(notes)), self._link
        )

    def _filled(self, mode: Scaling, ranks: int, method: Method) -> float:
        """The share of the batch in a mean step. In strong scaling, all sizes have the same short batches."""
        worlds = self._worlds.get(mode, ())
        if method is Method.MEASURED:
            return next(world.filled for world in worlds if world.ranks == ranks)
        return worlds[-1].filled if worlds and mode is Scaling.STRONG else 1.0

    def _default_sizes(self, mode: Scaling) -> list[int]:
        measured = [world.ranks for world in self._worlds.get(mode, ()) if self._has_asked_nodes(world)]
        doublings = world_sizes(self._ranks_per_node, self._asked.largest, self._ranks_per_replica)
        larger = [ranks for ranks in doublings if ranks > max(measured, default=0) and self._has_samples(mode, ranks)]
        if not (sizes := [ranks for ranks in (*measured, *larger) if ranks <= self._asked.largest]):
            raise InputError(f"--largest {self._asked.largest} is below the smallest size of this job")
        return sizes

    def _has_asked_nodes(self, world: ScalingPoint) -> bool:
        return world.nodes == -(-world.ranks // self._ranks_per_node)

    def _has_samples(self, mode: Scaling, ranks: int) -> bool:
        if mode is Scaling.WEAK:
            return True
        if any(world.ranks // self._ranks_per_replica > world.batch_size for world in self._worlds.get(mode, ())):
            return True  # the program splits its model, in a way that it did not record
        return not 0 < self._constant_batch(mode) < ranks // self._ranks_per_replica

    def _constant_batch(self, mode: Scaling) -> int:
        """The samples of all ranks in strong scaling, and of a replica in weak scaling."""
        runs = [run for planned, run in self._measured.of_variant(self._variant) if not run.is_own_loop]
        if mode not in self._worlds and runs:
            training = runs[0].job.training
            return training.batch_size if mode is Scaling.STRONG else training.batch_per_rank or training.batch_size
        world = self._worlds.get(mode, [self._largest])[-1]
        return world.batch_size if mode is Scaling.STRONG else world.batch_size * self._ranks_per_replica // world.ranks

    def _step(
        self, mode: Scaling, trend: Trend | None, ranks: int, nodes: int, notes: list[str]
    ) -> tuple[int, Range, Method]:
        """The samples and the seconds of a step with a full batch, and by which method."""
        for world in self._worlds.get(mode, ()):
            if (world.ranks, world.nodes) == (ranks, nodes):
                if self._asked.link and nodes > 1:
                    notes.append("Measured sizes keep their times: --link applies only to the others.")
                return world.batch_size, _size(world).seconds, Method.MEASURED
        if ranks % self._ranks_per_replica:
            raise InputError(f"{count(ranks, 'rank')} cannot hold replicas of {self._ranks_per_replica} ranks each")
        if not self._has_samples(mode, ranks):
            samples = f"the {self._constant_batch(mode):,} samples of a step"
            if self._measured.finished:  # only imported timings leave open whether the model is split
                raise InputError(
                    f"{ranks:,} ranks cannot share {samples}: ask for fewer, or measure a larger batch or --mode weak"
                )
            notes.append(f"With more ranks than {samples}, the forecast assumes that the program splits its model.")
        unknown, is_needed = self._beyond_the_trend(trend, ranks, nodes)
        if unknown:
            try:
                return (*self._by_cost_model(mode, trend, ranks, nodes, notes), Method.COST_MODEL)
            except InputError as problem:
                if is_needed:
                    raise DataError(
                        f"a trend cannot tell {unknown}, and the cost model cannot either: {problem}"
                    ) from None
                notes.append(f"The trend knows nothing of {unknown}, so its interval may be too narrow.")
        assert trend
        notes.append(coverage_text(mode))
        if mode is Scaling.STRONG and len(trend.fitted_sizes()) == 2:
            third = count(2 * trend.sizes[-1].ranks, "rank")
            notes.append(f"A strong forecast from two sizes is often far off: measure a third, such as {third}.")
        return trend.batch_size(ranks), trend.seconds(ranks), Method.TREND

    def _beyond_the_trend(self, trend: Trend | None, ranks: int, nodes: int) -> tuple[str, bool]:
        """What it cannot tell, if anything; and whether it is of no use without that."""
        if trend is None:
            return "a mode that was not measured", True
        if self._asked.link and nodes > 1:
            return "the effect of --link", True
        if len(trend.sizes) == 1:
            return "anything from one size (measure a second)", True
        largest = trend.sizes[-1]
        if largest.nodes == 1:
            return ("the network, which no run has used" if nodes > 1 else ""), False
        if self._ranks_per_node != self._measured_per_node:
            return f"{count(self._ranks_per_node, 'rank')} on a node", False
        return "", False

    @cached_property
    def _fit(self) -> tuple[Fit, list[str]] | InputError:
        """With notes; or why there is none."""
        try:
            measurements, notes = self._measured.measurements(self._variant)
            return fit(measurements), notes
        except InputError as problem:
            return problem

    def _by_cost_model(
        self, mode: Scaling, trend: Trend | None, ranks: int, nodes: int, notes: list[str]
    ) -> tuple[int, Range]:
        if isinstance(self._fit, InputError):
            raise self._fit
        fitted, left_out = self._fit
        anchor = self._worlds.get(mode, [self._largest])[-1]
        run = next(
            run
            for planned, run in self._measured.of_variant(self._variant)
            if planned.directory == anchor.runs[0].directory
        )
        link = link_of(self._link) if self._link and nodes > 1 else None
        batch, filled = self._constant_batch(mode), self._filled(mode, ranks, Method.COST_MODEL)
        (point,) = forecast(
            fitted,
            run.strategy(nodes > 1),
            mode,
            model_bytes=run.model_bytes,
            batch=round(filled * batch),
            ranks_per_node=self._ranks_per_node,
            sizes=[ranks],
            link=link,
            mesh=run.mesh,
        ).points
        mean_case = replace(run.case, batch_per_rank=run.share_of_rank(anchor.samples_per_step))
        try:
            scale = anchor.seconds.value / fitted.model.step(mean_case).seconds
        except InputError:  # its communication was hidden, so only the named link has a figure for it
            scale = anchor.seconds.value / fitted.model.on_link(Link(0.0, 0.0)).step(mean_case).seconds
        value, low, high = (scale * seconds / filled for seconds in point.seconds)
        if trend and ranks > anchor.ranks:  # a loss that the model lacks, such as in reading, may go on growing
            by_trend = trend.seconds(ranks)
            high = max(high, value * by_trend.high / by_trend.value)
        notes += [*left_out, *_on_fit(fitted), *(self._on_link(self._link) if link else ())]
        if self._ranks_per_node > self._measured_per_node and ranks > self._measured_per_node:
            notes.append(
                f"The forecast for {self._ranks_per_node:,} ranks on a node extrapolates from "
                f"{self._measured_per_node:,}, and may be far off: run the study on a full node before you quote it."
            )
        return round(mode.global_batch(batch, ranks // self._ranks_per_replica)), Range(value, low, high)

    def _on_link(self, text: str) -> list[str]:
        ports, name = split_ports(text)
        if name not in LINKS:
            return [f"It assumes the link {text} for each node."]
        notes = [f"It assumes {count(ports, 'port')} of {name} on each node."]
        if ports == 1:
            notes.append(f"For four ports, use --link 4x{name}.")
        node = self._measured.of_variant(self._variant)[-1][1].environment["nodes"][0]
        megabits = 8e-6 / LINKS[name].link.beta
        recorded = sum(abs(rate / megabits - 1) < _MOST_ERROR_OF_RATE for rate in node.get("links", {}).values())
        if recorded > ports:
            notes.append(f"The measured nodes have {recorded} ports of that rate: use --link {recorded}x{name}.")
        return notes


def _size(world: ScalingPoint) -> MeasuredSize:
    """With the time in which it computes the samples of a full batch."""
    seconds = Range(*world.seconds.times(1 / world.filled)[:3])
    return MeasuredSize(world.ranks, world.nodes, world.batch_size, seconds)


def _on_fit(fitted: Fit) -> list[str]:
    checked = fitted.left_out
    error = "There were too few runs to check the cost model, so its error is unknown."
    if checked.rows:
        error = (
            f"On runs that were left out of its fit, the cost model had a median error of "
            f"{percent(checked.median_error)}, and at most {percent(checked.worst_error)}."
        )
    return [error, *fitted.notes]
