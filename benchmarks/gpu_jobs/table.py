"""The table of `gpu_jobs`, for its page and for the manual."""

from __future__ import annotations

from collections.abc import Iterable

from benchmarks.harness.page import Table, digits
from benchmarks.harness.samples import Sample
from benchmarks.harness.summary import summarise

# The columns after the step: what is measured, the title, and the factor for its unit; None for a count.
FACTS = (
    ("kernels", "kernels, ms", 1e3),
    ("launches", "launches", None),
    ("waits", "waits", None),
    ("peak", "peak, GB", 1e-9),
    ("plan", "plan, GB", 1e-9),
    ("save", "save, s", 1.0),
    ("weights", "trained weights", None),
)


def table(samples: Iterable[Sample]) -> Table:
    """A row for each contender: its median step, the quartiles, the ratio to the loop, and the facts."""
    steps, facts = [], {}
    for sample in samples:
        model, precision, measured = sample.case.values()
        if measured == "step":
            steps.append(sample)
        else:
            facts[model, precision, sample.contender, measured] = sample.value
    against_loop = {"loop": {sample.contender: ["loop"] for sample in steps}}
    lines = [["model", "precision", "contender", "step, ms", "quartiles", "times loop", *(its[1] for its in FACTS)]]
    for row in summarise(steps, against_loop, ()):
        model, precision, _ = row.case.values()
        median, low, high = (digits(1e3 * seconds) for seconds in (row.value.median, row.value.low, row.value.high))
        ratio = f"{row.ratios['loop'].median:.2f}" if row.ratios else ""
        line = [str(model), str(precision), row.contender, median, f"{low} to {high}", ratio]
        for measured, _, factor in FACTS:
            value = facts.get((model, precision, row.contender, measured))
            line.append("" if value is None else digits(factor * value) if factor else f"{value:,.0f}")
        lines.append(line)
    return lines
