"""The forecasts of `study`'s trend, beside the step times that others published, and beside trivial forecasts.

    python -m benchmarks.published.scaling [--meshes FILE]

Each series of scaling.csv is known up to four nodes, or else up to its second size, and its larger sizes are forecast.
The drift factor of the intervals is the smallest that holds 90% of the times, at all cuts of the series of the other
sources. The formula and its other constants were chosen after seeing all sources, so the grade is optimistic.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.published.ratio_table import Row, markdown, read_rows
from hpctrain.study.forecast import Range, Scaling, growth
from hpctrain.study.trend import DRIFT_FACTOR, MeasuredSize, Trend

SERIES = Path(__file__).with_name("scaling.csv")
KNOWN_NODES = 4
_AIM = 0.9  # the share of times that an interval should hold
_CANDIDATES = [quarters / 4 for quarters in range(8, 25)]


class FixedMargins(Trend):
    """A baseline: the interval of hpctrain 0.4.0, which ignores scatter and lets gains continue."""

    def _extrapolated(self, ranks: int) -> Range:
        first, largest = self.fitted_sizes()[0], self.sizes[-1]
        value, last = super()._extrapolated(ranks).value, self._cost_of(largest).value
        gain = max(0.0, np.log(self._cost_of(first).value / last) / np.log(largest.ranks / first.ranks))
        times = ranks / largest.ranks
        return Range(value, last / times**gain, last + 1.75 * (value - last) + 0.045 * last * self.mode.distance(times))


@dataclass(frozen=True)
class Question:
    """The time of `asked` is to be told from the `known` sizes."""

    source: str
    mode: Scaling
    known: Sequence[MeasuredSize]
    asked: MeasuredSize

    def forecast(self, drift_factor: float = DRIFT_FACTOR) -> Range:
        """Return the trend's answer."""
        return Trend(self.known, self.mode, drift_factor).seconds(self.asked.ranks)

    def is_inside(self, interval: Range) -> bool:
        """Return whether the interval holds the published time."""
        return interval.low <= self.asked.seconds.value <= interval.high

    def ideal(self, base: MeasuredSize) -> float:
        """Return the time with the efficiency of `base`."""
        return base.seconds.value / growth((base.ranks, base.batch_size), (self.asked.ranks, self.asked.batch_size))

    def power_law(self) -> float:
        """Return the time on a line through the known sizes, with logarithms on both axes."""
        ranks, seconds = np.log([(size.ranks, size.seconds.value) for size in self.known]).T
        return float(np.exp(np.polyval(np.polyfit(ranks, seconds, 1), np.log(self.asked.ranks))))


FORECASTS: dict[str, Callable[[Question], float]] = {
    "the trend": lambda question: question.forecast().value,
    "ideal scaling from the largest known size": lambda question: question.ideal(question.known[-1]),
    "a power law": Question.power_law,
}


def questions(rows: Iterable[Row], *, at_every_cut: bool = False) -> Iterator[Question]:
    """Yield one for each size that is not known."""
    series: defaultdict[tuple[str, str, Scaling], dict[str, MeasuredSize]] = defaultdict(dict)
    for row in rows:
        series[row["series"], row["repository"], Scaling(row["mode"])].setdefault(row["ranks"], _size(row))
    for (_, source, mode), by_ranks in series.items():
        sizes = sorted(by_ranks.values())
        num_known = max(2, sum(size.nodes <= KNOWN_NODES for size in sizes))
        for cut in range(2, len(sizes)) if at_every_cut else [num_known]:
            if sizes[:cut][-1].nodes > 1:  # a study of one node gets the cost model
                yield from (Question(source, mode, sizes[:cut], size) for size in sizes[cut:])


def _size(row: Row) -> MeasuredSize:
    ranks, seconds = int(row["ranks"]), float(row["step_seconds"])
    nodes = -(-ranks // int(row["ranks_per_node"]))
    return MeasuredSize(ranks, nodes, int(row["global_batch"]), Range(seconds, seconds, seconds))


def fitted_factors(rows: Sequence[Row]) -> dict[str, float]:
    """Return for each source the drift factor that the others give, and for "" that of all."""
    asked = [*questions(rows, at_every_cut=True)]
    inside = np.array([[each.is_inside(each.forecast(factor)) for factor in _CANDIDATES] for each in asked])
    sources = np.array([question.source for question in asked])
    factors = {}
    for source in dict.fromkeys(["", *sources.tolist()]):
        shares = inside[sources != source].mean(axis=0)
        factors[source] = _CANDIDATES[np.flatnonzero(shares >= _AIM)[0]]
    return factors


def grades(asked: Sequence[Question], factors: dict[str, float]) -> dict[str, str]:
    """Return the cells of a column, by the names of their rows."""
    cells = {"estimated times": str(len(asked))}
    true = np.array([question.asked.seconds.value for question in asked])
    for name, forecast in FORECASTS.items():
        errors = abs(np.array([*map(forecast, asked)]) / true - 1)
        cells[f"error of {name}"] = f"{np.median(errors):.1%} ({np.quantile(errors, 0.9):.0%})"
    return cells | _interval_grades(asked, [each.forecast(factors[each.source]) for each in asked])


def baseline_grades(asked: Sequence[Question]) -> dict[str, str]:
    """Return the cells for the intervals of `FixedMargins`."""
    return _interval_grades(asked, [FixedMargins(each.known, each.mode).seconds(each.asked.ranks) for each in asked])


def _interval_grades(asked: Sequence[Question], intervals: Sequence[Range]) -> dict[str, str]:
    inside = np.array([*map(Question.is_inside, asked, intervals)])
    sources = np.array([question.source for question in asked])
    by_source = [inside[sources == source].mean() for source in np.unique(sources)]
    widths = [(high - low) / value for value, low, high in intervals]
    return {
        "inside the interval": f"{inside.mean():.0%}",
        "inside, mean of sources (worst)": f"{np.mean(by_source):.0%} ({min(by_source):.0%})",
        "median width, end to end": f"{np.median(widths):.0%}",
    }


def table(columns: dict[str, dict[str, str]]) -> str:
    """Return the grades of some groups as Markdown."""
    names = next(iter(columns.values()))
    rows = ([name, *(cells[name] for cells in columns.values())] for name in names)
    return "\n".join(markdown(["", *columns], rows))


def by_mode(rows: Sequence[Row]) -> dict[str, Sequence[Question]]:
    """Return the groups of the manual's table."""
    asked = [*questions(rows)]
    return {f"{mode.value} scaling": [each for each in asked if each.mode is mode] for mode in reversed(Scaling)}


def series_of_meshes(path: Path) -> Iterator[Row]:
    """Yield the runs of a sweep over meshes as series of strong scaling. Nobody has chosen the good ones."""
    for row in read_rows(path):
        name = " ".join(row[column] for column in ("model", "tensor", "pipeline", "shard", "micro_batch"))
        sizes = {"ranks": str(8 * int(row["nodes"])), "ranks_per_node": "8", "global_batch": "256"}
        yield {"series": name, "repository": "", "mode": "strong", "step_seconds": row["step_seconds"], **sizes}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the grades by mode, those of the baseline, and those of each source."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--meshes", type=Path, metavar="FILE", help="also grade the runs of this meshes.csv")
    meshes = parser.parse_args(arguments).meshes
    rows = read_rows(SERIES)
    factors, groups = fitted_factors(rows), by_mode(rows)
    if meshes:
        groups["a sweep over meshes"] = [*questions(series_of_meshes(meshes))]
    print("Errors: median (90th percentile)\n")
    print(table({name: grades(asked, factors) for name, asked in groups.items()}))
    print("\nWith the fixed margins of 0.4.0\n")
    print(table({name: baseline_grades(asked) for name, asked in groups.items()}))
    for name, asked in by_mode(rows).items():
        columns = {}
        for source in dict.fromkeys(each.source for each in asked):
            columns[source] = grades([each for each in asked if each.source == source], factors)
            columns[source]["drift factor of the others"] = str(factors[source])
        print(f"\nSources of {name}\n\n{table(columns)}")
    print(f"\nThe drift factor of all sources is {factors['']}.")


if __name__ == "__main__":
    main()
