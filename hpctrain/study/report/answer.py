"""Summary at the top of a report: the question, the answer in plain words, and a few numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpctrain import formatting
from hpctrain.study.forecast import Scaling
from hpctrain.study.report.findings import Findings
from hpctrain.study.scaling import ScalingPoint, Series

_MOST_NUMBERS = 4


class KeyNumber(NamedTuple):
    """A number at the top of the page, its meaning, and the ranks and variant that it is for."""

    value: str
    what: str
    where: str


def question(found: Findings) -> str:
    """The study in one phrase: variants, ranks, modes and repeats."""
    runs = found.study.runs
    repeats = len({run.repeat for run in runs})
    variants = f"{formatting.count(len(found.names), 'variant')} with " if found.compares else ""
    modes = formatting.listed([mode.value for mode in found.modes])
    each = "once" if repeats == 1 else f"{repeats} times"
    return f"{variants}{ranks_in_words([run.ranks for run in runs])}, {modes} scaling, {each} each"


def answer(found: Findings) -> list[str]:
    """The answer, in sentences."""
    if not found.series:
        return ["No run completed, so there is no answer yet. The errors are listed below."]
    sentences = [f"Of {formatting.count(len(found.names), 'variant')}, {choice(found)}"] if found.compares else []
    sentences += [" ".join(filter(None, [scaling(found, series), pays(series)])) for series in found.lead]
    return [*sentences, *target(found)]


def key_numbers(found: Findings) -> list[KeyNumber]:
    """Three or four numbers, fewer if few runs completed."""
    if not found.series:
        return [_completed(found)]
    shown = [
        KeyNumber(
            series.largest.efficiency.text(formatting.percent),
            f"efficiency, {series.mode.value} scaling{', too noisy to use' if series.largest.is_noisy else ''}",
            _where(found, series.largest),
        )
        for series in found.lead
    ]
    if found.cheapest and (cost := found.cheapest[1].node_hours):
        hours = cost.text(formatting.node_hours)
        shown.append(KeyNumber(hours, f"to {found.study.target}", _where(found, found.cheapest[1])))
    fastest = max((series.largest for series in found.lead), key=lambda world: world.samples_per_second.value)
    rate = fastest.samples_per_second.text(formatting.number)
    last = [KeyNumber(rate, "samples a second", _where(found, fastest)), _completed(found)]
    if not found.has_samples:
        last[0] = KeyNumber(fastest.seconds.text(formatting.seconds), "a step", _where(found, fastest))
    return [*shown, *(reversed(last) if found.unfinished else last)][:_MOST_NUMBERS]


def choice(found: Findings) -> str:
    """The variant that the report describes, and why, as the end of a sentence. Needs a series."""
    chosen, name = found.choice, found.names[found.choice.variant]
    if not chosen.ranks:
        return f"none can be compared: no number of ranks above 1 has runs of all. The following is about {name}."
    where = f"with {formatting.count(chosen.ranks, 'rank')} in {chosen.mode.value} scaling"
    worlds = {series.variant: series.at(chosen.ranks) for series in found.compared(chosen.mode)[1]}
    if len(worlds) == 1:
        return f"{name} alone ran with more than one rank in {chosen.mode.value} scaling."
    missing = [other for variant, other in found.names.items() if variant not in worlds]
    without = f" No run of {formatting.listed(missing)} with more than one rank completed." if missing else ""
    reaches = f"reaches {found.study.target} in the fewest node-hours"
    speed = f"{'samples' if found.has_samples else 'steps'} a second"
    if not chosen.rivals:
        return f"{name} {reaches if chosen.by_cost else f'does the most {speed}'} {where}.{without}"
    together = formatting.listed([name, *(found.names[rival] for rival in chosen.rivals)])
    measure = f"node-hours to {found.study.target}" if chosen.by_cost else speed
    alone = min(world.completed for world in worlds.values()) == 1
    return (
        f"{together} do not differ significantly in {measure} {where}: "
        f"{'there are only single runs' if alone else 'their ranges overlap'}. The following is about {name}, "
        f"which had the {'fewest' if chosen.by_cost else 'most'}.{without}"
    )


def scaling(found: Findings, series: Series) -> str:
    """Speed-up and efficiency of the largest world that supports conclusions, as a sentence."""
    first, last = series.worlds[0], series.largest
    of = f" of {found.names[series.variant]}" if found.compares else ""
    kept = f"{series.mode.value.capitalize()} scaling{of}, with {batch(series.mode, last)}"
    if first is last:
        took = last.seconds.text(formatting.seconds)
        return f"{kept}: only runs with {formatting.count(last.ranks, 'rank')} completed; a step takes {took}."
    efficiency = last.efficiency.text(formatting.percent)
    if last.is_noisy:
        return f"{kept}: too noisy to use. With {formatting.count(last.ranks, 'rank')} the efficiency is {efficiency}."
    speedup = last.speedup.times(1 / first.ranks).text(formatting.number)
    phrase = "are {} times as fast as" if series.mode is Scaling.STRONG else "do {} times as many samples a second as"
    most, fewest = (formatting.count(world.ranks, "rank") for world in (last, first))
    return f"{kept}: {most} {phrase.format(speedup)} {fewest}, an efficiency of {efficiency}."


def pays(series: Series) -> str:
    """The largest measured world that pays, as a sentence; empty if there is only one, or all are too noisy."""
    if len(series.worlds) == 1 or series.largest.is_noisy:
        return ""
    if not series.reason:
        return f"It pays up to {formatting.count(series.largest.ranks, 'rank')}, the largest world that was measured."
    why = f"{series.reason[0].lower()}{series.reason[1:]}"
    if series.pays_up_to == series.worlds[0].ranks:
        return f"Beyond {formatting.count(series.pays_up_to, 'rank')} no benefit is proven: {why}"
    return f"It pays up to {formatting.count(series.pays_up_to, 'rank')}: {why}"


def target(found: Findings) -> list[str]:
    """The cost of reaching the target, as a sentence; without a target, that of the whole training."""
    if not found.study.target:
        return _whole_training(found)
    of = f" of {found.names[found.choice.variant]}" if found.compares else ""
    if not found.cheapest or not (cost := found.cheapest[1].node_hours):
        return [f"No run{of} reached {found.study.target}."]
    series, world = found.cheapest
    others = [each.node_hours for one in found.lead for each in one.worlds if each is not world and each.node_hours]
    clear = "" if all(cost.is_apart_from(other) for other in others) else ", though by no more than runs may differ"
    reached = "" if world.reached == world.completed else f", in {world.reached} of {world.completed} runs"
    return [
        f"{found.study.target} is reached in {cost.text(formatting.node_hours)} with "
        f"{formatting.count(world.ranks, 'rank')}{reached}, the fewest{of or ' of all that was measured'} "
        f"({series.mode.value} scaling){clear}."
    ]


def _whole_training(found: Findings) -> list[str]:
    """With the largest number of ranks that pays, in strong scaling if that was measured."""
    series = found.lead[0]
    world = series.at(series.pays_up_to)
    if not world.training_steps or series.largest.is_noisy:
        return []
    took = world.seconds.times(world.training_steps)
    of = f" of {found.names[series.variant]}" if found.compares else ""
    where = f"{formatting.count(world.ranks, 'rank')} on {formatting.count(world.nodes, 'node')}"
    return [
        f"The whole training{of} takes {took.text(formatting.hours)} with {where} in {series.mode.value} "
        f"scaling: {took.times(world.nodes / 3600).text(formatting.node_hours)}."
    ]


def batch(mode: Scaling, world: ScalingPoint) -> str:
    """The constant batch of a mode, as text."""
    if not world.batch_size:
        return "steps whose samples are not counted"
    if mode is Scaling.STRONG:
        return f"a global batch of {formatting.count(world.batch_size, 'sample')}"
    return f"{formatting.count(world.batch_size // world.ranks, 'sample')} a rank"


def ranks_in_words(sizes: Sequence[int]) -> str:
    """Each size once, in order: "1, 2 and 4 ranks"."""
    ordered = sorted(set(sizes))
    return f"{formatting.listed([f'{size:,}' for size in ordered])} rank{'' if ordered == [1] else 's'}"


def _where(found: Findings, world: ScalingPoint) -> str:
    """The ranks of a world of the described variant, and the variant if there are several."""
    name = [found.names[found.choice.variant]] if found.compares else []
    return ", ".join([formatting.count(world.ranks, "rank"), *name])


def _completed(found: Findings) -> KeyNumber:
    asked = len(found.study.runs)
    missing = len(found.unfinished)
    return KeyNumber(
        f"{asked - missing} of {asked}", "runs completed", "the others are listed below" if missing else ""
    )
