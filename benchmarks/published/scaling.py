"""The forecasts of `study`'s trend, beside the step times that others published, and beside trivial forecasts.

    python -m benchmarks.published.scaling [--meshes FILE]

Each series of scaling.csv is known up to four nodes, or else up to its second size, and its larger sizes are forecast.
The trend has no constant, but its interval has two. They are fitted to all cuts of the series of the other sources,
by the interval score for 90%, so that no interval has seen the source that it is graded on.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import numpy as np

from benchmarks.published.ratio_table import Row, markdown, read_rows
from hpctrain.study.forecast import Range, Scaling, growth
from hpctrain.study.trend import Margins, MeasuredSize, Trend

SERIES = Path(__file__).with_name("scaling.csv")
KNOWN_NODES = 4
_MISSED = 0.1  # the share of times that an interval should miss
_CANDIDATES = [Margins(steeper / 4, unseen / 200) for steeper, unseen in product(range(4, 17), range(1, 30))]


@dataclass(frozen=True)
class Question:
    """The time of `asked` is to be told from the `known` sizes."""

    source: str
    mode: Scaling
    known: Sequence[MeasuredSize]
    asked: MeasuredSize

    def forecast(self, margins: Margins) -> Range:
        """Return the trend's answer."""
        return Trend(self.known, self.mode, margins).seconds(self.asked.ranks)

    def ideal(self, base: MeasuredSize) -> float:
        """Return the time with the efficiency of `base`."""
        return base.seconds.value / growth((base.ranks, base.batch_size), (self.asked.ranks, self.asked.batch_size))

    def power_law(self) -> float:
        """Return the time on a line through the known sizes, with logarithms on both axes."""
        ranks, seconds = np.log([(size.ranks, size.seconds.value) for size in self.known]).T
        return float(np.exp(np.polyval(np.polyfit(ranks, seconds, 1), np.log(self.asked.ranks))))


FORECASTS: dict[str, Callable[[Question], float]] = {
    "the trend": lambda question: question.forecast(Margins()).value,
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


def fitted_margins(rows: Sequence[Row]) -> dict[str, Margins]:
    """Return for each source those that the others give, and for "" those of all."""
    asked = [*questions(rows, at_every_cut=True)]
    scores = np.array([_scores(question) for question in asked])
    sources = np.array([question.source for question in asked])
    return {source: _CANDIDATES[scores[sources != source].mean(axis=0).argmin()] for source in ("", *sources.tolist())}


def _scores(question: Question) -> np.ndarray:
    """Return the interval score of logarithms for each of `_CANDIDATES`. The upper end is linear in the margins."""
    _, low, level = question.forecast(Margins(0, 0))
    slopes = [question.forecast(unit).high - level for unit in (Margins(1, 0), Margins(0, 1))]
    high, true = level + np.array(_CANDIDATES) @ slopes, question.asked.seconds.value
    missed = max(0.0, np.log(low / true)) + np.maximum(0.0, np.log(true / high))
    scores: np.ndarray = np.log(high / low) + 2 / _MISSED * missed
    return scores


def table(groups: dict[str, Sequence[Question]], margins: dict[str, Margins]) -> Iterator[str]:
    """Yield the lines of a table with a column for each group."""
    columns = [_column(asked, margins) for asked in groups.values()]
    names = [
        "estimated times",
        *(f"error of {name}" for name in FORECASTS),
        "inside the interval",
        "median width of the interval, from end to end",
    ]
    return markdown(["", *groups], zip(names, *columns, strict=True))


def _column(asked: Sequence[Question], margins: dict[str, Margins]) -> Iterator[str]:
    yield str(len(asked))
    true = np.array([question.asked.seconds.value for question in asked])
    for forecast in FORECASTS.values():
        errors = abs(np.array([*map(forecast, asked)]) / true - 1)
        yield f"{np.median(errors):.1%} ({np.quantile(errors, 0.9):.0%})"
    value, low, high = np.array([each.forecast(margins.get(each.source, margins[""])) for each in asked]).T
    yield f"{np.mean((low <= true) & (true <= high)):.0%}"
    yield f"{np.median((high - low) / value):.0%}"


def by_mode(rows: Sequence[Row]) -> dict[str, Sequence[Question]]:
    """Return the groups of the manual's table."""
    asked = [*questions(rows)]
    groups = {f"{mode.value} scaling": [each for each in asked if each.mode is mode] for mode in reversed(Scaling)}
    return {**groups, "both": asked}


def series_of_meshes(path: Path) -> Iterator[Row]:
    """Yield the runs of a sweep over meshes as series of strong scaling. Nobody has chosen the good ones."""
    for row in read_rows(path):
        name = " ".join(row[column] for column in ("model", "tensor", "pipeline", "shard", "micro_batch"))
        sizes = {"ranks": str(8 * int(row["nodes"])), "ranks_per_node": "8", "global_batch": "256"}
        yield {"series": name, "repository": "", "mode": "strong", "step_seconds": row["step_seconds"], **sizes}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table, and the margins."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--meshes", type=Path, metavar="FILE", help="also grade the runs of this meshes.csv")
    meshes = parser.parse_args(arguments).meshes
    rows = read_rows(SERIES)
    margins, groups = fitted_margins(rows), by_mode(rows)
    if meshes:
        groups["a sweep over meshes"] = [*questions(series_of_meshes(meshes))]
    print("Errors: median (90th percentile)\n")
    print("\n".join(table(groups, margins)), end="\n\n")
    for source, found in margins.items():
        print(f"without {source}" if source else "of all sources", found)


if __name__ == "__main__":
    main()
