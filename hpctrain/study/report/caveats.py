"""Caveats of a study: what its numbers do not show. The summary and the paragraph for a proposal both state them."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain import formatting
from hpctrain.study.report.findings import Findings
from hpctrain.study.scaling import completed, estimate

_FAR = 0.25  # relative error of a forecast from which on it is a caveat


def caveats(found: Findings) -> Iterator[str]:
    """Sentences, the most serious first; none if no run completed."""
    worlds = [world for series in found.series for world in series.worlds]
    if not worlds:
        return
    if not found.has_samples:
        yield (
            "The script does not use run.loader, so its samples are not known. Speed-up and efficiency assume that "
            "the ranks divide the work of a step; they are too low if each rank adds samples of its own."
        )
    yield from _noise(found)
    yield from _other_cores(found)
    crowded = [world for world in worlds if world.is_crowded]
    if crowded:
        least = min(world.ranks for world in crowded)
        most = max(world.ranks_per_core for world in crowded)
        yield (
            f"From {formatting.count(least, 'rank')} up there were more ranks than cores (up to {most:g} ranks on "
            "a core): the cores then limit the speed-up, which says little about a machine with a core "
            "for each rank."
        )
    if max(world.nodes for world in worlds) == 1:
        yield "All ranks ran on one machine, so these runs show nothing about a network between nodes."
    if min(world.completed for world in worlds) == 1:
        yield "Some numbers rest on a single run, so their variation is unknown."
    yield from _far_forecast(found)
    if found.unfinished:
        one = len(found.unfinished) == 1
        yield (
            f"{len(found.unfinished)} of {len(found.study.runs)} runs did not complete and "
            f"{'is' if one else 'are'} in none of these numbers."
        )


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
        of = f" of {found.names[variant]}" if found.compares else ""
        samples = f" and {formatting.count(batch, 'sample')}" if batch else ""
        yield (
            f"Repeated runs differ too much for conclusions: a step{of} with "
            f"{formatting.count(ranks, 'rank')}{samples} takes "
            f"{steps[worst].text(formatting.seconds)}. Measure again on an idle machine, with more steps."
        )


def _other_cores(found: Findings) -> Iterator[str]:
    """Whether a rank computed with more cores in some worlds of a variant than in others."""
    for series in found.series:
        cores = {world.ranks: world.cores / world.ranks for world in series.worlds if not world.is_crowded}
        if len({*cores.values()}) > 1:
            counts = [f"{of:g} with {formatting.count(ranks, 'rank')}" for ranks, of in cores.items()]
            yield (
                f"A rank did not have as many cores in all worlds: {formatting.listed(counts)}. The speed-up is partly "
                "that of cores: have the launcher give every rank as many, as mpirun --bind-to none and srun "
                "--cpus-per-task do."
            )
            return


def _far_forecast(found: Findings) -> Iterator[str]:
    """The forecast with the largest error against a measured world, if it is large."""
    off = [
        (abs(point.seconds.value / world.seconds.value - 1), name, point, world)
        for name, forecast, measured in found.forecasts
        for point in forecast.points
        if (world := measured.get(point.case.allocation.world_size))
        and not point.seconds.low <= world.seconds.value <= point.seconds.high
    ]
    error, name, point, world = max(off, key=lambda each: each[0], default=(0.0, "", None, None))
    if point and world and error > _FAR:
        crowded = ", where ranks shared cores" if world.is_crowded else ""
        yield (
            f"The forecast{f' of {name}' if found.compares else ''} is far from the measurement: a step with "
            f"{formatting.count(world.ranks, 'rank')} is forecast to take {formatting.seconds(point.seconds.value)}, "
            f"and took {formatting.seconds(world.seconds.value)} on {formatting.count(world.nodes, 'node')}{crowded}."
        )
