"""Tables of a report, as text: both pages show the same."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from hpctrain.base import formatting
from hpctrain.job.metrics import SHARES
from hpctrain.study.forecast import Scaling
from hpctrain.study.report.findings import Findings, VariantForecast
from hpctrain.study.results import SeriesForecast
from hpctrain.study.scaling import PARTS, ScalingPoint, Series

UNKNOWN = "not known"


@dataclass(frozen=True)
class Table:
    """Rows of cells under a head; a number and its interval in brackets share a cell."""

    title: str
    head: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    note: str = ""

    def without_unknown(self) -> Table:
        """The table without the rows and columns of which no cell is known."""
        known = [row for row in self.rows if {*row[1:]} != {UNKNOWN}]
        columns = [column for column in zip(self.head, *known, strict=True) if {*column[1:]} != {UNKNOWN}]
        head, *rows = zip(*columns, strict=True)
        return replace(self, head=head, rows=tuple(rows))


def table_of(title: str, rows: Sequence[Mapping[str, str]], note: str = "") -> Table:
    """A table of what is known, from rows that have their cells by the names of the columns."""
    return Table(title, tuple(rows[0]), tuple(tuple(row.values()) for row in rows), note).without_unknown()


def if_known(value: float, write: Callable[[float], str]) -> str:
    """The cell of a figure that is 0 where runs lack it."""
    return write(value) if value else UNKNOWN


def of_mode(found: Findings, mode: Scaling) -> list[Table]:
    """Results of one mode: for each variant its worlds, and the parts of a step."""
    tables = []
    for series in found.of_mode(mode):
        name = f", {found.names[series.variant]}" if found.compares else ""
        lost = f"No run with {formatting.listed([f'{ranks:,}' for ranks in series.lost])} ranks completed."
        rows = [_measured(series, world, found.study.target) for world in series.worlds]
        tables.append(table_of(f"Measured{name}, relative to {base_of([series])}", rows, lost if series.lost else ""))
        if all(world.training_steps and world.steps_per_epoch for world in series.worlds):
            tables.append(_costs(f"What training costs{name}", series))
        if found.study.has_parts:
            tables.append(_breakdown(f"Where a step's time goes{name}", series))
        tables += _learned(
            found, f"What runs have learned{name}", "ranks", [(f"{each.ranks:,}", each) for each in series.worlds]
        )
    return tables


def base_of(group: Sequence[Series]) -> str:
    """The size to which the speed-ups and efficiencies of these series are relative."""
    sizes = {formatting.count(series.base.ranks, "rank") for series in group}
    return sizes.pop() if len(sizes) == 1 else "their baselines"


def comparison(found: Findings, mode: Scaling) -> Table | None:
    """Variants in the world in which they are compared; None if there is none, or only one variant."""
    ranks, group = found.compared(mode)
    if not ranks or len(group) < 2:
        return None
    target = found.study.target
    rows = [{"variant": found.names[each.variant], **_measured(each, each.at(ranks), target)} for each in group]
    missing = [name for variant, name in found.names.items() if variant not in {series.variant for series in group}]
    note = f"No run of {formatting.listed(missing)} with more than one rank completed." if missing else ""
    return table_of(f"{mode.value.capitalize()} scaling, relative to {base_of(group)}", rows, note)


def compared_learning(found: Findings, mode: Scaling) -> list[Table]:
    """Metrics of the variants on the same number of ranks; no table without test data."""
    ranks, group = found.compared(mode)
    rows = [(found.names[series.variant], series.at(ranks)) for series in group] if ranks and len(group) > 1 else []
    where = f"{formatting.count(ranks, 'rank')}, {mode.value} scaling"
    return _learned(found, f"What runs have learned, {where}", "variant", rows)


def paying(found: Findings) -> Table:
    """Where each variant stops paying, by the forecasts."""
    rows = tuple(_end(name or found.study.name, forecast) for name, forecast in found.forecasts)
    head = ("job", "scaling", "pays up to", "on nodes", "step there", "efficiency there", "then")
    return Table("Where more ranks stop paying", head, rows)


def forecast(predicted: VariantForecast) -> Table:
    """Every size of one forecast, with its method."""
    name, found = predicted
    rows = tuple(
        (
            f"{point.ranks:,}",
            f"{point.nodes:,}",
            formatting.interval(*point.seconds, formatting.seconds),
            formatting.interval(*point.efficiency, formatting.percent),
            if_known(point.samples_per_step / point.seconds.value, formatting.number),
            point.method.value,
        )
        for point in found.points
    )
    title = ", ".join(filter(None, [f"{found.mode.value.capitalize()} scaling", name]))
    title += f", relative to {formatting.count(found.base_ranks, 'rank')}"
    return Table(title, ("ranks", "nodes", "step", "efficiency", "samples/s", "method"), rows).without_unknown()


def forecast_notes(found: Findings) -> list[str]:
    """What the methods are, and what they assume."""
    forecasts = [forecast for _, forecast in found.forecasts]
    meanings = (method.meaning for forecast in forecasts for method in forecast.methods)
    return [*dict.fromkeys([*meanings, *(note for forecast in forecasts for note in forecast.notes)])]


def unfinished(found: Findings) -> Table:
    """Runs that did not complete, and why."""
    head = ("run", "status", "error", "directory")
    rows = tuple(
        (
            ", ".join(filter(None, [found.names[run.variant], run.mode.value, formatting.count(run.ranks, "rank"),
                                    f"repeat {run.repeat + 1}"])),
            run.status,
            run.error or UNKNOWN,
            run.directory or UNKNOWN,
        )
        for run in found.unfinished
    )  # fmt: skip
    return Table(f"{len(rows)} of {len(found.study.runs)} runs did not complete", head, rows).without_unknown()


def environment(found: Findings) -> Table:
    """The environment, as recorded by one of the runs."""
    return Table("Environment", ("what", "value"), tuple(_facts(found.study.environment))).without_unknown()


def _measured(series: Series, world: ScalingPoint, target: str) -> dict[str, str]:
    joules = world.energy("joules_per_sample")
    return {
        "ranks": f"{world.ranks:,}{'*' if world.is_crowded else ''}",
        "nodes": f"{world.nodes:,}",
        "runs": f"{world.completed} of {world.asked}",
        "global batch": if_known(world.batch_size, "{:,}".format),
        "step": world.seconds.text(formatting.seconds),
        "90% of steps within": if_known(world.median("step_seconds_p90"), formatting.seconds),
        "samples/s": world.samples_per_second.text(formatting.number) if world.batch_size else UNKNOWN,
        "model FLOP/s": if_known(world.flops_per_second, formatting.flops),
        "speed-up": series.gain(world).text(formatting.number),
        "efficiency": series.efficiency(world).text(formatting.percent),
        "memory per rank": if_known(world.most("peak_rss_bytes"), formatting.size),
        "sent per step": UNKNOWN if world.runs[0].bytes_sent is None else formatting.binary_size(world.sent_bytes),
        "energy per sample": f"{formatting.energy(joules)} ({world.energy_source})" if joules else UNKNOWN,
        "set-up": if_known(world.setup_seconds, formatting.duration),
        f"to {target}": _cost(world) if target else UNKNOWN,
    }


def _cost(world: ScalingPoint) -> str:
    """Node-hours to the target, with a remark if only some runs reached it."""
    if world.node_hours is None:
        return "not reached"
    some = "" if world.reached == world.completed else f", {world.reached} of {world.completed} runs"
    return f"{world.node_hours.text(formatting.node_hours)}{some}"


def _costs(title: str, series: Series) -> Table:
    """Cost of an epoch and of the whole training, at each size."""
    has_gpus = any(world.gpus for world in series.worlds)
    rows = []
    for world in series.worlds:
        whole = world.training_seconds
        rows.append(
            (
                f"{world.ranks:,}{'*' if world.is_crowded else ''}",
                f"{world.nodes:,}",
                world.seconds.times(world.steps_per_epoch).text(formatting.hours),
                world.seconds.times(world.steps_per_epoch * world.nodes / 3600).text(formatting.node_hours),
                whole.text(formatting.hours),
                whole.times(world.nodes / 3600).text(formatting.node_hours),
                formatting.node_hours(whole.value * world.cores / 3600, "core"),
                *([formatting.node_hours(whole.value * world.gpus / 3600, "GPU")] if has_gpus else []),
            )
        )
    head = ("ranks", "nodes", "an epoch", "its node time", "whole training", "node time", "core time")
    return Table(title, (*head, *(["GPU time"] if has_gpus else [])), tuple(rows))


def _breakdown(title: str, series: Series) -> Table:
    timed = [part for part in PARTS if any(world.parts[part] for world in series.worlds)]
    rows = tuple(
        (f"{world.ranks:,}", *(f"{formatting.seconds(world.parts[part])} ({_share(world, part)})" for part in timed))
        for world in series.worlds
    )
    return Table(title, ("ranks", *timed), rows)


def _learned(found: Findings, title: str, first: str, worlds: Sequence[tuple[str, ScalingPoint]]) -> list[Table]:
    """Metrics of test data at the end of runs, a row for each world; no table if none was evaluated."""
    names = [*dict.fromkeys(name for _, world in worlds for name in world.learned)]
    rows = [{first: label} | {found.label(name): _metric(name, world) for name in names} for label, world in worlds]
    return [table_of(title, rows)] if names else []


def _metric(name: str, world: ScalingPoint) -> str:
    if name not in world.learned:
        return "not evaluated"
    return world.learned[name].text(
        lambda value: formatting.percent(value, 1) if name in SHARES and value <= 1 else formatting.loss(value)
    )


def _share(world: ScalingPoint, part: str) -> str:
    return formatting.percent(world.parts[part] / (sum(world.parts.values()) or 1.0))


def _end(name: str, found: SeriesForecast) -> tuple[str, ...]:
    head = (name, found.mode.value)
    if not found.pays_up_to:
        return (*head, "nowhere", "", "", "", found.reason)
    point = next(each for each in found.points if each.ranks == found.pays_up_to)
    return (
        *head,
        formatting.count(found.pays_up_to, "rank"),
        f"{point.nodes:,}",
        formatting.interval(*point.seconds, formatting.seconds),
        formatting.interval(*point.efficiency, formatting.percent),
        found.reason or "It pays to the end of the forecast.",
    )


def _facts(recorded: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Names and values; those of a mapping have its name as a prefix, and a list has a row for each entry."""
    for name, value in recorded.items():
        match value:
            case Mapping():
                yield from _facts(value, f"{prefix}{name} ")
            case [Mapping(), *_]:
                for number, entry in enumerate(value, 1):
                    yield from _facts(entry, f"{prefix}{name.rstrip('s')} {number} ")
            case str():
                yield f"{prefix}{name}", value
            case _ if name.endswith("_bytes") and isinstance(value, int):
                yield f"{prefix}{name.removesuffix('_bytes').replace('_', ' ')}", formatting.binary_size(value)
            case None | bool():
                yield f"{prefix}{name}", {None: "not known", True: "yes", False: "no"}[value]
            case [*entries]:
                yield f"{prefix}{name}", (" " if name == "command" else ", ").join(map(str, entries)) or "none"
            case _:
                yield f"{prefix}{name}", str(value)
