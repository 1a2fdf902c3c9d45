"""The curves in the lines of a metrics.jsonl, by metric: for curves.png and the live view."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpctrain.base import formatting

Points = list[tuple[float, float]]

OF_EVERY_STEP = frozenset(
    {"step", "epoch", "learning_rate", "samples_per_second", "real_tokens_per_second", "seconds", "bytes_sent"}
)
"""The keys of a line that are no metrics."""


@dataclass(frozen=True)
class MetricCurves:
    """The values of one metric.

    Attributes:
        title: its name, with "%" if the values are in percent.
        points: (step, value) by their source: "train" (steps), "test" (evaluations), "logged" (other results).
    """

    title: str
    points: Mapping[str, Points]


def is_step(line: Mapping[str, Any]) -> bool:
    """Whether it is the line of a step, whose loss may be null, and not of an evaluation."""
    return "loss" in line


def _is_share(name: str, values: Sequence[float]) -> bool:
    """Whether to show a metric in percent; a script may have multiplied by 100 itself."""
    return name.endswith("accuracy") and all(0 <= value <= 1 for value in values)


def metric_text(name: str, value: float, decimals: int) -> str:
    """A value for the terminal; an accuracy in percent, with `decimals` decimals."""
    return formatting.percent(value, decimals) if _is_share(name, [value]) else formatting.loss(value)


def metric_curves(lines: Sequence[Mapping[str, Any]]) -> dict[str, MetricCurves]:
    """By name, all metrics that have a value: loss and accuracy, then those that are evaluated, then the others."""
    found: dict[str, dict[str, Points]] = {}
    for line in sorted(lines, key=lambda line: line["step"]):
        for key, value in line.items():
            if key not in OF_EVERY_STEP and isinstance(value, int | float):
                source = "train" if is_step(line) else "test" if key.startswith("test_") else "logged"
                name = key.removeprefix("test_") if source == "test" else key
                found.setdefault(name, {}).setdefault(source, []).append((line["step"], value))
    names = sorted(found, key=lambda name: (name != "loss", name != "accuracy", found[name].keys() == {"train"}))
    return {name: _in_its_unit(name, found[name]) for name in names}


def _in_its_unit(name: str, points: Mapping[str, Points]) -> MetricCurves:
    in_percent = _is_share(name, [value for curve in points.values() for _, value in curve])
    title, factor = name.replace("_", " ") + ", %" * in_percent, 100.0 if in_percent else 1.0
    sources = (source for source in ("train", "test", "logged") if source in points)
    return MetricCurves(title, {source: [(x, factor * y) for x, y in points[source]] for source in sources})
