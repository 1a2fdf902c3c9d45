"""`Evaluation`: what `evaluate` prints and writes, for any kind of run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from hpctrain.base import formatting

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from hpctrain.train.scores.score import Scores


@dataclass(frozen=True)
class Evaluation:
    """The scores of so many samples.

    Attributes:
        content: the entries of the file of scores.
        pictures: functions that draw them, by what their names add to that of the file of scores.
    """

    samples: int
    lines: Sequence[str]
    content: dict[str, Any]
    pictures: dict[str, Callable[[], Figure | None]] = field(default_factory=dict)
    notes: Sequence[str] = ()

    @classmethod
    def of(cls, scores: Scores, data_name: str) -> Evaluation:
        """That of the means and metrics of a job."""
        lines = [f"{formatting.count(scores.samples, 'sample')} of {data_name}"]
        lines += formatting.columns([(name, formatting.loss(value)) for name, value in scores.figures.items()])
        if not scores.classes:
            return cls(scores.samples, lines, {**scores.figures})
        content = {**scores.figures, **scores.classes.as_json()}
        return cls(scores.samples, [*lines, "", *scores.classes.lines()], content, {"": scores.classes.draw})
