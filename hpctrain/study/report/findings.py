"""Findings: the series of a study, the variant that the report describes first, and the machine."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from hpctrain.base import formatting
from hpctrain.study.forecast import Range, Scaling, pays_up_to
from hpctrain.study.results import Method, SeriesForecast, Study, StudyRun
from hpctrain.study.scaling import ScalingPoint, Series, all_series
from hpctrain.study.verdict import Verdict, verdict_of

MODES = (Scaling.STRONG, Scaling.WEAK)
_SETTINGS = re.compile(r" (?=[a-z_]\w*(?:\.\w+)+=)", re.ASCII)  # a value may contain blanks
_NAME = re.compile(r"(?!true$|false$)[a-z]\w*", re.ASCII)


class BestVariant(NamedTuple):
    """The best variant, and the comparison that selected it.

    Attributes:
        variant: its settings.
        mode, ranks: of the comparison; 0 ranks: no comparison was possible.
        rivals: variants whose results do not differ significantly from it.
        by_cost: whether node-hours to the target were compared; otherwise samples a second.
        compared: the series that took part.
    """

    variant: str
    mode: Scaling
    ranks: int = 0
    rivals: tuple[str, ...] = ()
    by_cost: bool = False
    compared: tuple[Series, ...] = ()


class VariantForecast(NamedTuple):
    """A forecast, with the short name of its variant."""

    name: str
    forecast: SeriesForecast


@dataclass(frozen=True)
class Findings:
    """A study as its report sees it.

    Attributes:
        study: all of it.
        series: of the runs that completed.
        names: short ones, by variant.
    """

    study: Study
    series: tuple[Series, ...]
    names: Mapping[str, str]

    @classmethod
    def of(cls, study: Study) -> Findings:
        """Compute the findings of a study."""
        variants = list(dict.fromkeys(run.variant for run in study.runs))
        names = {variant: variant for variant in variants} if study.is_imported else _labels(variants)
        return cls(study, all_series(study.runs), names)

    @property
    def compares(self) -> bool:
        """Whether there are several variants."""
        return len(self.names) > 1

    def of_variants(self, variants: Iterable[str]) -> str:
        """Words that follow a noun, such as " of gossip"; empty if the study has only one variant."""
        names = [self.names[variant] for variant in dict.fromkeys(variants)]
        return f" of {formatting.listed(names)}" if self.compares else ""

    def of_mode(self, mode: Scaling) -> tuple[Series, ...]:
        """The series in this mode, in the order of variants."""
        return tuple(series for series in self.series if series.mode is mode)

    def compared(self, mode: Scaling, fewest_sizes: int = 1) -> tuple[int, tuple[Series, ...]]:
        """The number of ranks with which variants are compared, 0 if there is none, and the variants.

        These are all that ran with more than one rank, because with one rank strategies do not differ. It is the
        largest world that they have in common; one in which no ranks share cores is preferred.
        """
        group = tuple(series for series in self.of_mode(mode) if series.worlds[-1].ranks > 1)
        group = tuple(series for series in group if len(series.worlds) >= fewest_sizes)
        sizes = [{world.ranks for world in series.worlds if world.ranks > 1} for series in group]
        shared = set.intersection(*sizes) if sizes else set()
        roomy = {ranks for ranks in shared if not any(series.at(ranks).is_crowded for series in group)}
        return max(roomy or shared, default=0), group

    @cached_property
    def choice(self) -> BestVariant:
        """Select the best variant. Needs a series.

        It is the variant that reaches the target in the fewest node-hours; without a target, or if none reaches it, the
        variant with the most samples a second. Strong scaling is preferred for the comparison. A series of one size
        shows no scaling, so it takes part only if all are such.
        """
        longest = max(self.series, key=lambda series: len(series.worlds))
        for mode in MODES:
            ranks, group = self.compared(mode, fewest_sizes=min(2, len(longest.worlds)))
            if not ranks:
                continue
            worlds = {series.variant: series.at(ranks) for series in group}
            by_cost = {variant: world.node_hours for variant, world in worlds.items() if world.node_hours}
            if by_cost:
                best = min(by_cost, key=lambda variant: by_cost[variant].value)
                rivals = [variant for variant, cost in by_cost.items() if not cost.is_apart_from(by_cost[best])]
            else:
                rates = {
                    variant: world.samples_per_second if self.has_samples else world.seconds
                    for variant, world in worlds.items()
                }
                best = (max if self.has_samples else min)(rates, key=lambda variant: rates[variant].value)
                rivals = [variant for variant, rate in rates.items() if not rate.is_apart_from(rates[best])]
            others = tuple(variant for variant in rivals if variant != best)
            return BestVariant(best, mode, ranks, others, bool(by_cost), group)
        return BestVariant(longest.variant, longest.mode)

    @property
    def variant(self) -> str:
        """The variant that is described first: that of the request, or else the best. Needs a series."""
        return self.study.request.variant if self.study.request else self.choice.variant

    @cached_property
    def lead(self) -> tuple[Series, ...]:
        """All modes of the variant that is described first."""
        return tuple(series for series in self.series if series.variant == self.variant)

    @cached_property
    def headline(self) -> tuple[Series, ...]:
        """The same as centres want them: by nodes, if several were measured."""
        return tuple(series.by_nodes() for series in self.lead)

    @cached_property
    def main(self) -> Series:
        """The one of these that gives the sizes of jobs: the first that scales, or else that allows a conclusion."""
        order = {Verdict.SCALES: 0, Verdict.NOISY: 2, Verdict.CROWDED: 2, Verdict.APART: 2, Verdict.ONE_SIZE: 3}
        return min(self.headline, key=lambda series: order.get(verdict_of(series)[0], 1))

    @property
    def subject(self) -> str:
        """The name of the job, and of the described variant."""
        return self.study.name + (f" ({self.names[self.variant]})" if self.compares else "")

    @property
    def cheapest(self) -> tuple[Series, ScalingPoint] | None:
        """The world in which the described variant reaches the target in the fewest node-hours; worlds in which all
        runs reach it are preferred.
        """
        reaching = [(series, world) for series in self.lead for world in series.worlds if world.node_hours]
        return min(reaching, key=lambda found: (found[1].reached < found[1].completed, found[1].cost), default=None)

    @cached_property
    def metric(self) -> str:
        """The metric of evaluations that figures show; "" if there were none."""
        asked = self.study.target.partition("=")[0].removeprefix("test_").rstrip("<>")
        names = dict.fromkeys(name for series in self.series for world in series.worlds for name in world.learned)
        return asked if asked in names else next(iter(names), "")

    def label(self, metric: str) -> str:
        """E.g. "test loss"; what a script has logged need not be of test data."""
        is_test = any(f"test_{metric}" in (run.final or ()) for run in self.study.runs)
        return f"{'test ' * is_test}{metric.replace('_', ' ')}"

    @property
    def has_samples(self) -> bool:
        """Whether the samples of steps are known: a script without a loader does not count them."""
        return all(world.batch_size for series in self.series for world in series.worlds)

    @property
    def modes(self) -> tuple[Scaling, ...]:
        """The measured modes."""
        return tuple(mode for mode in MODES if any(run.mode is mode for run in self.study.runs))

    @property
    def unfinished(self) -> tuple[StudyRun, ...]:
        """Runs that did not complete: they failed, were stopped, or were not run."""
        return tuple(run for run in self.study.runs if run.status != "completed")

    @cached_property
    def forecasts(self) -> tuple[VariantForecast, ...]:
        """All forecasts, relative to the same size as the measurements."""
        measured = {(series.variant, series.mode): series for series in self.series}
        return tuple(
            VariantForecast(self.names[variant], _from_base(forecast, measured.get((variant, forecast.mode))))
            for variant, forecasts in self.study.forecasts.items()
            for forecast in forecasts
        )

    @property
    def device(self) -> str:
        """On which the described variant was measured; empty if that is not known. Needs a series."""
        devices = (run.device for run in self.study.runs if run.device and run.variant == self.variant)
        return formatting.listed([*dict.fromkeys(devices)])

    @property
    def node(self) -> str:
        """The hardware of a node, as a part of a sentence; empty if it is not known."""
        return " or ".join(dict.fromkeys(map(_node_in_words, self.study.environment.get("nodes") or [])))


def _from_base(forecast: SeriesForecast, series: Series | None) -> SeriesForecast:
    """The forecast from the base of its series on, with efficiencies relative to that."""
    if series is None or series.base.is_crowded or forecast.points[-1].ranks < series.base.ranks:
        return forecast
    factor = series.efficiency(series.at(forecast.base_ranks)).value
    points = []
    for point in forecast.points:
        efficiency = Range(*(factor * share for share in point.efficiency))
        if point.method is Method.MEASURED:
            efficiency = Range(*series.efficiency(series.at(point.ranks))[:3])
        if point.ranks >= series.base.ranks:
            points.append(point._replace(efficiency=efficiency))
    last, reason = pays_up_to(((point.ranks, point.seconds, point.efficiency) for point in points), forecast.mode)
    return replace(forecast, points=tuple(points), base_ranks=series.base.ranks, pays_up_to=last, reason=reason)


def _node_in_words(node: Mapping[str, Any]) -> str:
    """E.g. "AMD EPYC, 2 cores, 24 GiB of memory, 4 NVIDIA A100"."""
    return ", ".join([
        str(node.get("cpu", "unknown processor")),
        formatting.count(int(node.get("cores", 0)), "core"),
        f"{node.get('memory_bytes', 0) / 2**30:,.0f} GiB of memory",
        *_gpus_in_words(node.get("gpus") or ()),
    ])  # fmt: skip


def _gpus_in_words(gpus: Sequence[str]) -> list[str]:
    return [f"{list(gpus).count(name)} x {name}" for name in dict.fromkeys(gpus)]


def _labels(variants: Sequence[str]) -> dict[str, str]:
    """A short name for each variant: "gossip, topology=ring" for "parallel.strategy=gossip parallel.topology=ring".

    A word for a setting that all variants have appears without its key, others as key=value without the section.
    """
    settings = {
        variant: [setting.partition("=")[::2] for setting in _SETTINGS.split(variant) if setting]
        for variant in variants
    }
    shared = set.intersection(*({key for key, _ in pairs} for pairs in settings.values())) if settings else set()
    names = {
        variant: ", ".join(
            value if key in shared and _NAME.fullmatch(value) else f"{key.rpartition('.')[2]}={value}"
            for key, value in pairs
        )
        or ("as in the job" if len(variants) > 1 else "")
        for variant, pairs in settings.items()
    }
    return names if len(set(names.values())) == len(names) else {variant: variant for variant in variants}
