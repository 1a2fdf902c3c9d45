"""The page of `strategies`: tables, and conclusions that go no further than their intervals."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import exp, isfinite, log, sqrt
from pathlib import Path
from statistics import mean, median, stdev

from benchmarks.harness.page import Table, digits, markdown
from benchmarks.strategies.contenders import ALONE, CONTENDERS
from benchmarks.strategies.launch import SLOW_RANK, Workload
from benchmarks.strategies.runs import Run, by_factor, outcome

DDP = "DDP"
# Student's t for 95% by degrees of freedom, from 1.
STUDENT = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
BEGIN, END = "<!-- figures of benchmarks/strategies/ -->", "<!-- end of the figures -->"
HEADER = (
    "strategy",
    "exact?",
    "seeds",
    "learning rate",
    "s to the loss",
    "times as fast as DDP",
    "samples to the loss",
    "samples/s",
    "KiB sent a sample",
    "loss at the end",
    "accuracy",
)


@dataclass(frozen=True)
class Ratio:
    """The geometric mean of some ratios, with Student's 95% interval; of a single one nothing is known but itself."""

    mean: float
    low: float = 0.0
    high: float = float("inf")
    number: int = 1

    @classmethod
    def of(cls, ratios: Sequence[float]) -> Ratio:
        """At least one, all larger than 0."""
        logs = [log(ratio) for ratio in ratios]
        if len(logs) == 1:
            return cls(ratios[0])
        width = STUDENT[min(len(logs) - 1, len(STUDENT)) - 1] * stdev(logs) / sqrt(len(logs))
        return cls(exp(mean(logs)), exp(mean(logs) - width), exp(mean(logs) + width), len(logs))

    def __str__(self) -> str:
        interval = f" ({digits(self.low)} to {digits(self.high)})" if self.number > 1 else ""
        return f"{digits(self.mean)}{interval}"

    @property
    def verdict(self) -> str:
        """What may be said of a ratio to DDP."""
        if self.number == 1:
            return "one seed alone, which proves nothing"
        return "faster than DDP" if self.low > 1 else "slower than DDP" if self.high < 1 else "not told apart from DDP"


class Cell:
    """All runs of one workload in one place."""

    def __init__(self, workload: str, place: str, target: float, runs: Sequence[Run]) -> None:
        self.workload, self.place, self.target = workload, place, target
        self.runs = [run for run in runs if (run.workload, run.place) == (workload, place)]
        self.contenders = [name for name in CONTENDERS if any(run.contender == name for run in self.runs)]

    def of(self, contender: str) -> list[Run]:
        """Its runs that came to an end."""
        return [run for run in self.runs if run.contender == contender and not run.failed]

    def speed(self, contender: str, baseline: str = DDP) -> Ratio | None:
        """How many times as fast as `baseline` it came to the target, by seed; None where no seed has both."""
        its, others = self._seconds(contender), self._seconds(baseline)
        ratios = [others[seed] / its[seed] for seed in its.keys() & others.keys()]
        return Ratio.of(ratios) if ratios else None

    def throughput(self, contender: str, baseline: str) -> Ratio | None:
        """How many times as many samples a second as `baseline`."""
        its, others = (
            {run.seed: run.samples[-1] / run.train_seconds for run in self.of(name)} for name in (contender, baseline)
        )
        ratios = [its[seed] / others[seed] for seed in its.keys() & others.keys()]
        return Ratio.of(ratios) if ratios else None

    def _seconds(self, contender: str) -> dict[int, float]:
        found = {run.seed: run.until(self.target, run.seconds) for run in self.of(contender)}
        return {seed: seconds for seed, seconds in found.items() if seconds is not None}

    def table(self) -> Table:
        """A line for each contender, the fastest first; those that did not come to the target last."""
        order = sorted(self.contenders, key=lambda name: -(ratio.mean if (ratio := self.speed(name)) else 0.0))
        return [HEADER, *map(self._line, order)]

    def _line(self, name: str) -> list[str]:
        runs = self.of(name)
        failed = sum(bool(run.failed) for run in self.runs if run.contender == name)
        seeds = f"{len(runs)}{f', {failed} failed' if failed else ''}"
        exact = "yes" if CONTENDERS[name].is_exact else "no"
        if not runs:
            return [name, exact, seeds, *[""] * (len(HEADER) - 3)]

        def middle(value: Callable[[Run], float]) -> str:
            return digits(median(map(value, runs)))

        reached = [run for run in runs if run.until(self.target, run.seconds) is not None]
        to_loss = [
            digits(median(run.until(self.target, values(run)) or 0.0 for run in reached)) if reached else "not reached"
            for values in (lambda run: run.seconds, lambda run: run.samples)
        ]
        if 0 < len(reached) < len(runs):
            to_loss[0] += f" ({len(reached)} of {len(runs)})"
        return [
            name,
            exact,
            seeds,
            f"x {runs[0].factor:g}",
            to_loss[0],
            str(self.speed(name) or ""),
            to_loss[1],
            middle(lambda run: run.samples[-1] / run.train_seconds),
            middle(lambda run: run.sent[-1] / run.samples[-1] / 1024),
            middle(lambda run: run.final(run.loss)),
            middle(lambda run: run.final(run.accuracy)),
        ]

    def conclusions(self) -> Iterator[str]:
        """Sentences: the best of ours, exact and approximate, and the last of all."""
        competing = [name for name in self.contenders if name != ALONE]
        speeds = {name: ratio for name in competing if (ratio := self.speed(name)) and name != DDP}
        for is_exact, kind in ((True, "exact"), (False, "approximate")):
            ours = [name for name in speeds if CONTENDERS[name].is_exact == is_exact and not name.startswith(DDP)]
            if ours:
                best = max(ours, key=lambda name: speeds[name].mean)
                speed = speeds[best]
                yield f"First of hpctrain's {kind} strategies: {best}, {speed} times as fast as DDP: {speed.verdict}."
        if self.of(ALONE) and (bound := self.throughput(ALONE, DDP)):
            yield f"Without any communication ranks train {bound} times as many samples a second as DDP."
        if self.place == SLOW_RANK:
            for name in self.contenders:
                if not CONTENDERS[name].waits and (ratio := self.throughput(name, "all_reduce")):
                    yield f"{name} trains {ratio} times as many samples a second as all_reduce."
        never = [name for name in competing if self.of(name) and not self._seconds(name)]
        if never:
            yield f"Last: {', '.join(never)}, which did not come to the loss."
        elif speeds:
            worst = min(speeds, key=lambda name: speeds[name].mean)
            last = worst if speeds[worst].mean < 1 else DDP
            yield f"Last: {last}{f', {speeds[last]} times as fast as DDP' if last != DDP else ''}."


def cells(runs: Sequence[Run], workloads: Mapping[str, Workload]) -> list[Cell]:
    """Of all workloads and places that there are runs of, in their order."""
    places = dict.fromkeys((run.workload, run.place) for run in runs)
    return [Cell(workload, place, workloads[workload].target, runs) for workload, place in places]


def sections(found: Sequence[Cell]) -> str:
    """For each cell its conclusions and its table."""
    return "\n\n".join(
        f"## {cell.workload}, {cell.place}: to a loss of {cell.target:g}\n\n"
        + "\n".join(f"- {line}" for line in cell.conclusions())
        + f"\n\n{markdown(cell.table())}"
        for cell in found
    )


def rates_table(runs: Sequence[Run], workloads: Mapping[str, Workload]) -> Table:
    """Samples to the target, and the loss at the end, for each factor of the learning rate: means over seeds."""

    def told(its: Sequence[Run]) -> str:
        if failed := next((run.failed for run in its if run.failed), ""):
            return failed
        samples, loss = outcome(its, workloads[its[0].workload].target)
        seeds = f" ({len(its)} seeds)" if len(its) > 1 else ""
        return f"{digits(samples) if isfinite(samples) else 'not reached'}; {digits(loss)}{seeds}"

    factors = sorted({run.factor for run in runs})
    rows = [
        [*row, *(told(its[factor]) if factor in its else "" for factor in factors)]
        for row, its in by_factor(runs).items()
    ]
    return [["workload", "place", "strategy", *(f"rate x {factor:g}" for factor in factors)], *rows]


def fill_in(page: Path, table: Table) -> None:
    """Put a table between the two marks of a page of the documentation."""
    before, _, rest = page.read_text(encoding="utf-8").partition(BEGIN)
    _, found, after = rest.partition(END)
    if not found:
        raise SystemExit(f"{page} has no place for figures, between {BEGIN} and {END}")
    page.write_text(f"{before}{BEGIN}\n\n{markdown(table)}\n\n{END}{after}", encoding="utf-8")
