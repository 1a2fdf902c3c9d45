"""Summary at the top of a report: the question, the answer in plain words, and a few numbers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from hpctrain.base import formatting
from hpctrain.study.forecast import Scaling
from hpctrain.study.report.findings import Findings
from hpctrain.study.scaling import Series
from hpctrain.study.verdict import TYPICAL_EFFICIENCY, Verdict, job_sizes, verdict_of

_MOST_NUMBERS = 4
_ANSWERS = {
    Verdict.COSTLY: "more {unit}s make the training faster, but not in proportion to their cost",
    Verdict.FLAT: "more {unit}s bring little or no gain",
    Verdict.SLOWER: "more {unit}s make the training slower",
    Verdict.ONE_SIZE: "unknown, because only one size was measured. Add others with --ranks",
    Verdict.CROWDED: "unknown, because the larger runs had more ranks or threads than cores",
    Verdict.APART: "unknown, because the ranks exchanged no gradients",
    Verdict.NOISY: "the times vary between runs, so the efficiency on {size} may be from {low:.0%} to {high:.0%}",
}


class KeyNumber(NamedTuple):
    """A number at the top of the page, its meaning, and the ranks and variant that it is for."""

    value: str
    what: str
    where: str


def question(found: Findings) -> str:
    """The study in one phrase: variants, ranks, modes and repeats."""
    runs = found.study.runs
    counts = Counter((run.variant, run.mode, run.ranks) for run in runs).values()
    repeats = max(counts)
    variants = f"{formatting.count(len(found.names), 'variant')} with " if found.compares else ""
    modes = formatting.listed([mode.value for mode in found.modes])
    each = "once" if repeats == 1 else f"{repeats} times"
    if min(counts) < repeats:
        each = f"up to {each}"
    return f"{variants}{ranks_in_words([run.ranks for run in runs])}, {modes} scaling, {each} each"


def answer(found: Findings) -> list[str]:
    """The answer, in sentences. It leaves most figures to the key numbers and the paragraph."""
    if not found.series:
        return ["No run completed, so there is no answer yet. The errors are listed below."]
    sentences = [f"Of {formatting.count(len(found.names), 'variant')}, {choice(found)}"] if found.compares else []
    for series in found.headline:
        of = found.of_variants([series.variant])
        sentences.append(f"{series.mode.value.capitalize()} scaling{of}: {_how_far(series)}.")
    return sentences


def _how_far(series: Series) -> str:
    verdict, world = verdict_of(series)
    size, typical = series.size(world), job_sizes(series)["typical"]
    if verdict is not Verdict.SCALES:
        _, low, high, _ = world.efficiency
        return _ANSWERS[verdict].format(unit=series.unit, size=size, low=low, high=high)
    if world is series.worlds[-1]:
        size += ", the largest size that was measured"
    if world is typical:
        return f"efficient up to {size}"
    faster = f"faster on {size}, but at an efficiency below {TYPICAL_EFFICIENCY:.0%}"
    return faster if typical is series.worlds[0] else f"efficient up to {series.size(typical)}. It is {faster}"


def key_numbers(found: Findings) -> list[KeyNumber]:
    """At most four numbers."""
    if not found.series:
        return []
    shown = []
    for series in found.headline:
        verdict, world = verdict_of(series)
        if verdict.is_known:
            where = _where(found, f"{series.size(world)}, relative to {series.size(series.worlds[0])}")
            what = f"efficiency, {series.mode.value} scaling"
            shown.append(KeyNumber(world.efficiency.text(formatting.percent), what, where))
    if found.cheapest and (cost := found.cheapest[1].node_hours):
        series, world = found.cheapest
        where = _where(found, f"{formatting.count(world.ranks, 'rank')}, {series.mode.value} scaling")
        shown.append(KeyNumber(cost.text(formatting.node_hours), f"to {found.study.target}", where))
    world = job_sizes(found.main)["typical"]
    where = _where(found, f"typical job: {found.main.size(world)}, {found.main.mode.value} scaling")
    if found.has_samples:
        flops = world.flops_per_second
        what = "samples a second" + f", {formatting.flops(flops)}" * bool(flops)
        shown.append(KeyNumber(world.samples_per_second.text(formatting.number), what, where))
    else:
        shown.append(KeyNumber(world.seconds.text(formatting.seconds), "a step", where))
    if joules := world.energy("joules_per_sample"):
        shown.append(KeyNumber(formatting.energy(joules), f"a sample, by {world.energy_source}", where))
    if memory := world.most("node_memory_bytes"):
        shown.append(KeyNumber(formatting.size(memory), "memory per node", where))
    return shown[:_MOST_NUMBERS]


def choice(found: Findings) -> str:
    """The variant that the report describes, and why, as the end of a sentence. Needs a series."""
    chosen, name = found.choice, found.names[found.variant]
    if found.variant != chosen.variant:
        return f"{name} is described here, because the request is for it."
    if not chosen.ranks:
        return f"{name} is described here. They share no size above one rank, so they are not compared."
    where = f"with {formatting.count(chosen.ranks, 'rank')} in {chosen.mode.value} scaling"
    worlds = {series.variant: series.at(chosen.ranks) for series in chosen.compared}
    if len(worlds) == 1:
        return f"{name} is described here. No other has enough sizes in {chosen.mode.value} scaling to be compared."
    missing = [other for variant, other in found.names.items() if variant not in worlds]
    without = f" That leaves out {formatting.listed(missing)}, with too few sizes in this mode." if missing else ""
    reaches = f"reaches {found.study.target} in the fewest node-hours"
    speed = f"{'samples' if found.has_samples else 'steps'} a second"
    if not chosen.rivals:
        return f"{name} {reaches if chosen.by_cost else f'does the most {speed}'} {where}.{without}"
    together = formatting.listed([name, *(found.names[rival] for rival in chosen.rivals)])
    measure = f"node-hours to {found.study.target}" if chosen.by_cost else speed
    best = "fewest" if chosen.by_cost else "most"
    if min(world.completed for world in worlds.values()) == 1:
        return f"{name} had the {best} {measure} {where}, but single runs do not show how much is chance.{without}"
    return (
        f"{together} do not differ significantly in {measure} {where}: their ranges overlap. The following is about "
        f"{name}, which had the {best}.{without}"
    )


def target(found: Findings) -> list[str]:
    """The cost of reaching the target, if there is one, as a sentence."""
    if not found.study.target:
        return []
    if not found.cheapest or not (cost := found.cheapest[1].node_hours):
        return [f"None of these runs reached the target, {found.study.target}."]
    series, world = found.cheapest
    others = [each.node_hours for one in found.lead for each in one.worlds if each is not world and each.node_hours]
    clear = "" if all(cost.is_apart_from(other) for other in others) else ", though not by a significant margin"
    reached = "" if world.reached == world.completed else f" Only {world.reached} of {world.completed} runs reached it."
    where = f"{formatting.count(world.ranks, 'rank')} in {series.mode.value} scaling"
    return [
        f"Reaching {found.study.target} costs {formatting.node_hours(cost.value)}"
        f"{f' with {where}, the cheapest configuration{clear}' if others else f' with {where}'}.{reached}"
    ]


def batch(series: Series) -> str:
    """The batch of a series, as text."""
    world, batches = series.worlds[0], [each.batch_size for each in series.worlds]
    if not world.batch_size:
        return "steps whose samples are not counted"
    if not series.keeps_batch and min(batches) < max(batches):
        return f"global batches from {min(batches):,} to {max(batches):,} samples"
    sharing = world.runs[0].ranks_per_replica or 1
    if series.mode is Scaling.STRONG or not series.keeps_batch:
        return f"a global batch of {formatting.count(world.batch_size, 'sample')}"
    if world.batch_size * sharing % world.ranks:
        return f"{formatting.count(world.batch_size, 'sample')} per {world.ranks:,} ranks"
    samples = formatting.count(world.batch_size * sharing // world.ranks, "sample")
    return f"{samples} per {'replica' if sharing > 1 else 'rank'}"


def ranks_in_words(sizes: Sequence[int]) -> str:
    """Each size once, in order: "1, 2 and 4 ranks"."""
    ordered = sorted(set(sizes))
    return f"{formatting.listed([f'{size:,}' for size in ordered])} rank{'' if ordered == [1] else 's'}"


def _where(found: Findings, size: str) -> str:
    return f"{size}, {found.names[found.variant]}" if found.compares else size
