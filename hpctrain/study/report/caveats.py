"""Caveats of a study: what its numbers do not show. The summary and the paragraph for a proposal both state them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from hpctrain.base import formatting
from hpctrain.study.report.findings import Findings
from hpctrain.study.scaling import completed, estimate
from hpctrain.study.verdict import Verdict, verdict_of

_IMPLAUSIBLE_EFFICIENCY = 1.25
_LOADED = 0.1  # share of the cores; launchers and the kernel take a little
_NOTABLY_SHORT = 0.95  # share of the full batch in a mean step
_NOTABLE_END = 0.05  # share of the steps of an epoch


class Caveat(NamedTuple):
    """For the user, with figures and advice; and for a reviewer, unless the paragraph says it anyway."""

    warning: str
    for_proposal: str = ""


def caveats(found: Findings) -> Iterator[Caveat]:
    """The most serious first; none if no run completed."""
    worlds = [world for series in found.series for world in series.worlds]
    if not worlds:
        return
    yield from serious_caveats(found)
    if not found.has_samples:
        reason = "The script does not use run.loader"
        if found.study.own_communication:
            reason = "The study was given neither --samples-per-rank nor --samples-per-step"
        yield Caveat(
            f"{reason}, so its samples are not known. Speed-up and efficiency assume that "
            "the ranks divide the work of a step; they are too low if each rank adds samples of its own.",
            "The figures assume that a step does the same work at every size.",
        )
    if changing := [series.mode.value for series in found.lead if not series.keeps_batch]:
        text = f"The batches are not those of pure {changing[0]} scaling, so speed-ups compare samples per second."
        yield Caveat(text, text)
    if found.study.is_imported and max(world.efficiency.value for world in worlds) > _IMPLAUSIBLE_EFFICIENCY:
        yield Caveat(
            "An efficiency is far above 100%. Check that all rows have the same model and hardware, and that their "
            "batches include gradient accumulation."
        )
    loads = [run.other_load or 0.0 for world in worlds for run in world.runs]
    if loaded := sum(load > _LOADED for load in loads):
        some = "the runs" if loaded == len(loads) else f"{loaded} of the {len(loads)} runs"
        yield Caveat(
            f"Other programs used up to {max(loads):.0%} of the cores during {some}. Measure again on idle or "
            "exclusive nodes before you quote these times.",
            f"Other programs were using the machine during {some}, so times on dedicated nodes may differ.",
        )
    is_told = verdict_of(found.main)[0] is Verdict.NOISY
    for text in _noise(found):
        yield Caveat(text, "" if is_told else "Some of the times varied by more than a factor of two between runs.")
    for text in _other_cores(found):
        yield Caveat(text, "The number of cores per rank was not the same at all sizes, which affects the speed-up.")
    yield from _epoch_ends(found)
    yield from _short_batches(found)
    if crowded := [world for world in worlds if world.is_crowded]:
        least = formatting.count(min(world.ranks for world in crowded), "rank")
        most = max(world.ranks_per_core for world in crowded)
        yield Caveat(
            f"From {least} up there were more ranks than cores (up to {most:g} ranks on a core): the cores then limit "
            "the speed-up, which says little about a machine with a core for each rank.",
            f"Runs with {least} or more had to share cores, so we draw no conclusions from them.",
        )
    if max(world.nodes for world in worlds) == 1:
        yield Caveat(
            "All ranks ran on one machine, so these runs show nothing about a network between nodes.",
            "Scaling across nodes remains to be measured." * (verdict_of(found.main)[0] is Verdict.SCALES),
        )
    boots = [node["boot"] for node in found.study.environment.get("nodes", ()) if node.get("boot")]
    if len({*boots}) < len(boots):
        text = "Some nodes were containers on the same machine, so the times between them are not those of a cluster."
        yield Caveat(text, text)
    if min(world.completed for world in worlds) == 1:
        advice = "add rows that repeat them" if found.study.is_imported else "add --repeats"
        which = "Some" if len(loads) > len(worlds) else "The"
        yield Caveat(
            f"{which} numbers rest on a single run, so their variation is unknown: {advice}.",
            f"{which} times come from single runs.",
        )
    if found.study.own_communication and not found.study.has_parts:
        yield Caveat(
            "Only whole steps of the script and the wait for its loader were timed, so the shares of computation and "
            "communication are not known."
        )
    if found.study.is_imported:
        yield Caveat(
            "These times were imported, so they do not show why scaling is lost. Hours are "
            "right only if the times are means: a median misses slow steps."
        )
    if missing := len(found.unfinished):
        verb = "is" if missing == 1 else "are"
        text = f"Of {len(found.study.runs)} runs, {missing} did not complete and {verb} left out."
        yield Caveat(text, text)


def serious_caveats(found: Findings) -> Iterator[Caveat]:
    """Those that can void all figures, so that the terminal and the text of a request repeat them."""
    if found.study.mixed_code:
        yield Caveat(
            f"{found.study.mixed_code} The figures include any effect of that.",
            "Files of the program changed between our runs, which may affect the speed-up.",
        )
    variants = [series.variant for series in found.series if any(world.trains_apart for world in series.worlds)]
    if variants:
        of = found.of_variants(variants)
        yield Caveat(
            f"The ranks{of} exchanged no gradients: each trains a model of its own, so the speed-up means nothing. "
            "Call the model through its wrapper, such as DistributedDataParallel, and measure again. If the ranks "
            "average their weights only rarely, raise --steps beyond that interval.",
            f"The ranks{of} exchanged no gradients in our runs, so these times are not those of a parallel training.",
        )


def _short_batches(found: Findings) -> Iterator[Caveat]:
    """Whether steps had fewer samples than their batch size, or may have had."""
    worlds = [world for series in found.series for world in series.worlds if world.batch_size]
    if not worlds:
        return
    if found.study.assumes_full_batches:
        reason = "Some runs have not recorded the samples of each step"
        advice = "repeat the study in a new directory, with all batches from a job, a task or run.loader"
        if found.study.own_communication:
            reason = "The samples of each step are counted only in jobs, tasks and run.loader"
            advice = "measure with drop_last=True"
        yield Caveat(
            f"{reason}, so full batches are assumed. If steps had other numbers of samples, as with short last "
            f"batches, the samples a second and the hours are wrong: {advice}."
        )
    emptiest = min(worlds, key=lambda world: world.filled)
    if emptiest.filled < _NOTABLY_SHORT:
        fact = (
            f"With {formatting.count(emptiest.ranks, 'rank')}, the mean step had {emptiest.samples_per_step:,.0f} "
            f"samples of a batch of {emptiest.batch_size:,}, because the data did not fill all batches."
        )
        counted = "All figures count the samples that were computed."
        yield Caveat(f"{fact} {counted} For the times of full batches, measure with more data.", f"{fact} {counted}")


def _epoch_ends(found: Findings) -> Iterator[Caveat]:
    """One caveat if hours multiply an end of an epoch that may not be typical, as with `if epoch % 10 == 0`."""
    for world in (world for series in found.lead for world in series.worlds):
        num_ends, spread = round(world.median("num_epoch_ends")), world.median("epoch_end_spread")
        mean = world.median("epoch_end_seconds") + world.median("evaluation_seconds")
        if max(mean, spread) < _NOTABLE_END * world.steps_per_epoch * world.seconds.value:
            continue
        where = f"with {formatting.count(world.ranks, 'rank')}{found.of_variants([found.variant])}"
        if num_ends == 1:
            fact = f"Only one end of an epoch was timed {where}, and the hours charge it for every epoch."
        elif spread > mean / 2:
            fact = (
                f"The ends of epochs differed by up to {formatting.seconds(spread)} {where}, and the hours rest on "
                f"the {num_ends} that were timed."
            )
        else:
            continue
        yield Caveat(f"{fact} If some work comes only in some epochs, measure with enough --steps to see it twice.")
        return


def _noise(found: Findings) -> Iterator[str]:
    """The repeated runs that differ most, if they differ too much.

    Strong and weak scaling share some runs, mostly those with one rank, so this works without repeats too.
    """
    alike: dict[tuple[str, int, int], list[float]] = {}
    for run in found.study.runs:
        if completed(run) and run.step_seconds:
            alike.setdefault((run.variant, run.ranks, run.batch_size), []).append(run.step_seconds)
    steps = {of: estimate(lambda own: own, seconds) for of, seconds in alike.items()}
    variant, ranks, batch = worst = max(steps, key=lambda of: steps[of].high / steps[of].low)
    if steps[worst].is_noisy:
        samples = f" and {formatting.count(batch, 'sample')}" if batch else ""
        yield (
            f"Repeated runs differ too much for conclusions: a step{found.of_variants([variant])} with "
            f"{formatting.count(ranks, 'rank')}{samples} takes from {formatting.seconds(steps[worst].low)} to "
            f"{formatting.seconds(steps[worst].high)}. Measure again on an idle machine, with more steps."
        )


def _other_cores(found: Findings) -> Iterator[str]:
    """Whether a rank computed with more cores in some worlds of a variant than in others."""
    for series in found.series:
        cores = {world.ranks: world.cores / world.ranks for world in series.worlds if not world.is_crowded}
        if len({*cores.values()}) > 1:
            counts = [f"{of:g} with {formatting.count(ranks, 'rank')}" for ranks, of in cores.items()]
            yield (
                f"A rank did not have as many cores in all worlds{found.of_variants([series.variant])}: "
                f"{formatting.listed(counts)}. The speed-up is partly that of cores: have the launcher give every "
                "rank as many, as mpirun --bind-to none and srun --cpus-per-task do."
            )
            return
