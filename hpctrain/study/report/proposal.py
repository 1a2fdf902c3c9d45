"""Paragraph for a compute-time proposal, in the voice of the applicant: method, result, plan and caveats."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.base import formatting
from hpctrain.study.report.answer import batch, choice, target
from hpctrain.study.report.caveats import caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.results import Method
from hpctrain.study.scaling import FEWEST_FOR_BOOTSTRAP, ScalingPoint, Series
from hpctrain.study.trend import coverage_text
from hpctrain.study.verdict import Verdict, job_sizes, verdict_of

_LIMITS = {
    "compute": "the computation itself",
    "optimizer": "the optimizer's update",
    "data": "preparing batches",
    "communication": "communication",
    "waiting": "waiting for slower ranks",
    "other": "work other than computation and communication",
}
FARTHEST = 16
"""A proposal claims nothing beyond so many times the largest measured size."""
_NEARLY_IDEAL = 0.9  # an efficiency that needs no explanation


def paragraph(found: Findings) -> str:
    """The whole of it."""
    if not found.series:
        return f"No run of {found.study.name} completed, so its scaling is unknown."
    is_alike = len({(series.worlds[0].batch_size, len(series.conclusive) > 1) for series in found.headline}) == 1
    told = [found.main] if is_alike and len(found.main.conclusive) == 1 else found.headline  # else it says all twice
    is_chosen = found.compares and found.variant == found.choice.variant
    sentences = [
        _method(found),
        *([f"Of {formatting.count(len(found.names), 'variant')}, {choice(found)}"] if is_chosen else []),
        *(sentence for series in told for sentence in (_result(series), *_limit(series, found.main))),
        *_plan(found),
        *target(found),
        *_forecasts(found),
        *(caveat.for_proposal for caveat in caveats(found)),
    ]
    return " ".join(filter(None, sentences))


def _method(found: Findings) -> str:
    series = found.main
    first, last = series.worlds[0], series.worlds[-1]
    where = series.size(last)
    if first is not last:
        where = f"{series.count(first):,} {'and' if len(series.worlds) == 2 else 'to'} {where}"
    if series.unit == "rank":
        where += " of a single node" if last.nodes == 1 else f", on up to {last.nodes:,} nodes"
    else:
        where += f" with {formatting.count(last.ranks_per_node, 'GPU' if last.gpus == last.ranks else 'rank')} each"
    node = f" ({'per node: ' * (last.nodes > 1)}{found.node})" if found.node else ""
    facts = found.study.environment
    software = f"hpctrain {facts.get('hpctrain', '')}".strip()
    if found.study.own_communication:
        software += f" and {found.study.own_communication}"
    elif any(name in str(facts.get("mpi")) for name in ("MPI", "Gloo")):
        software += f" and {facts['mpi']}"
    repeats = {world.completed for each in found.headline for world in each.worlds}
    medians = f" Times are medians of {'at least ' * (len(repeats) > 1)}{min(repeats)} runs." * (min(repeats) > 1)
    using = "" if found.study.is_imported else f", using {software}"
    device = f" The ranks computed on {found.device}." if found.device else ""
    return f"We measured the training of {found.subject} on {where}{node}{using}.{device}{medians}"


def measured_on(found: Findings) -> str:
    """The device, as the end of a sentence."""
    return f" on {found.device}" if found.device else ""


def _result(series: Series) -> str:
    (verdict, world), first = verdict_of(series), series.worlds[0]
    base, size, gain = series.size(first), series.size(world), formatting.number(series.gain(world).value)
    before, after = (formatting.seconds(each.seconds.value) for each in (first, world))
    if verdict in (Verdict.ONE_SIZE, Verdict.CROWDED, Verdict.APART):
        rate = formatting.number(first.samples_per_second.value)
        samples = round(first.samples_per_step)
        step = f"A step of {formatting.count(samples, 'sample')}" if samples else "A step"
        took = f"{step} takes {before}" + f" on {base}" * (verdict is not Verdict.ONE_SIZE)
        took += f", and the job processes {rate} samples per second" * bool(first.batch_size)
        return f"{took}. We have not yet measured how it scales{' to more cores' * (verdict is Verdict.CROWDED)}."
    opening = f"In {series.mode.value} scaling" + f", with {batch(series)}" * bool(first.batch_size)
    if verdict is Verdict.NOISY:
        return (
            f"{opening}, the times varied too much between runs to draw a conclusion: the parallel efficiency on "
            f"{size} could be anywhere from {world.efficiency.low:.0%} to {world.efficiency.high:.0%}."
        )
    is_strong = first.batch_size == world.batch_size
    if verdict in (Verdict.FLAT, Verdict.SLOWER):
        effect = "makes the training slower" if verdict is Verdict.SLOWER else "brings little or no gain"
        shown = f"a step takes {before} on {base} and {after} on {size}"
        if not is_strong:
            few, many = (formatting.number(each.samples_per_second.value) for each in (first, world))
            shown = f"the throughput is {few} samples per second on {base} and {many} on {size}"
        return f"{opening}, adding {series.unit}s {effect}: {shown}."
    shown = f"{size} process {gain} times as many samples per second as {base},"
    if is_strong:
        shown = f"the time per step falls from {before} on {base} to {after} on {size}, a speed-up of {gain}"
    return (
        f"{opening}, {shown} at a parallel efficiency of {'only ' * (verdict is Verdict.COSTLY)}{_efficiency(world)}."
    )


def _efficiency(world: ScalingPoint) -> str:
    kind = "90% interval" if world.efficiency.num_runs >= FEWEST_FOR_BOOTSTRAP else "range"
    return world.efficiency.text(formatting.percent).replace("(", f"({kind}: ")


def _limit(series: Series, main: Series) -> Iterator[str]:
    """Where scaling ends, and for the main series why."""
    verdict, world = verdict_of(series)
    if verdict is Verdict.SCALES and (beyond := [each for each in series.conclusive if each.ranks > world.ranks]):
        share = beyond[0].efficiency.value
        verb = "drops to" if share < world.efficiency.value else "is less certain, at about"
        yield f"On {series.size(beyond[0])} the efficiency {verb} {formatting.percent(share)}."
    limit = series.limit() if series is main and verdict is not Verdict.NOISY else None
    if limit and limit.part != "data" and world.runs[0].compute is None:  # its other parts are not told apart
        return
    if limit and series.at(limit.ranks).efficiency.value < _NEARLY_IDEAL:
        has_waiting = limit.part == "communication" and not any(each.parts["waiting"] for each in series.worlds)
        yield f"The largest loss is in {_LIMITS[limit.part]}{', including waits for slower ranks' * has_waiting}."


def _plan(found: Findings) -> Iterator[str]:
    """The size of production runs and the cost of one, as far as the runs justify them."""
    if found.study.request:  # its own paragraph has the user's plan
        return
    series = found.main
    verdict, (_, typical, largest) = verdict_of(series)[0], job_sizes(series).values()
    if verdict in (Verdict.NOISY, Verdict.APART):
        yield "We will repeat the measurement before we choose a job size."
        return
    if verdict is Verdict.SCALES:
        we = f"With {series.mode.value} scaling, we" if len(found.headline) > 1 else "We therefore"
        most = f", and the largest on {series.size(largest)}" * (largest is not typical)
        yield f"{we} plan to run {'most' if most else 'our'} jobs on {series.size(typical)}{most}."
    elif verdict.is_known:
        yield f"We therefore plan to run each training on {series.size(typical)}, several of them side by side."
    if typical.training_steps and not found.study.target:
        seconds = typical.training_seconds.value
        hours = seconds * typical.nodes / 3600
        cost = f" and costs {formatting.node_hours(hours)}" * (hours >= 0.1 and typical.nodes > 1)
        where = f" on {series.size(typical)}" * (largest is not typical)
        yield f"A full training of {typical.training_steps:,.0f} steps{where} takes about {roughly(seconds)}{cost}."
        if typical.is_within_first_epoch and round(typical.training_steps) > round(typical.steps_per_epoch):
            yield "No epoch ended in the measured runs, so this may lack work that is done once an epoch."


def roughly(seconds: float) -> str:
    """A duration in a sentence."""
    if seconds >= 5400:
        return f"{round(seconds / 3600, 1 if seconds < 36000 else 0):,g} hours"
    return f"{seconds / 60:.0f} minutes" if seconds >= 90 else formatting.count(max(round(seconds), 1), "second")


def _forecasts(found: Findings) -> Iterator[str]:
    """Of the described variant, for each mode the largest size that pays, at most `FARTHEST` times the measured one."""
    if verdict_of(found.main)[0] in (Verdict.NOISY, Verdict.APART):
        return
    sizes = {world.ranks: found.main.size(world) for world in found.main.worlds}
    has_network = any(series.worlds[-1].nodes > 1 for series in found.lead)
    for name, forecast in found.forecasts:
        measured = forecast.largest_measured
        beyond = [point for point in forecast.points if measured < point.ranks <= FARTHEST * measured]
        if not beyond or name != found.names[found.main.variant]:
            continue
        paying = [point for point in beyond if point.ranks <= forecast.pays_up_to]
        point = paying[-1] if paying else beyond[0]
        size = formatting.count(point.nodes, "node") if point.nodes > 1 else formatting.count(point.ranks, "rank")
        assuming = ""
        if point.nodes > 1 and point.method is Method.COST_MODEL and forecast.link:
            assuming = f", assuming the link {forecast.link} between nodes,"
        elif point.nodes > 1 and not has_network:
            assuming = ", assuming that the network adds no time,"
        base = sizes.get(forecast.base_ranks, formatting.count(forecast.base_ranks, "rank"))
        efficiency = formatting.interval(*point.efficiency, formatting.percent)
        yield (
            f"For {forecast.mode.value} scaling to {size}, a {point.method.value} fitted to these runs{assuming} "
            f"forecasts an efficiency of {efficiency} relative to {base}."
        )
        if point.method is Method.TREND:
            yield coverage_text(forecast.mode)
