"""`ClassReport`: the figures of a classifier for each class, and its confusion matrix."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.base.plotting import drawable
from hpctrain.base.printable import one_line
from hpctrain.run.reporters.picture import new_figure
from hpctrain.train.scores.tally import ClassTally

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MOST_IN_MATRIX = 1000
_MOST_SHOWN = 20
_LONGEST_NAME = 28


@dataclass(frozen=True)
class ClassReport:
    """All arrays are in the order of `names`.

    Attributes:
        columns: "precision", "recall", "f1" and "support", the number of true samples, pixels or tokens.
        confusion: counts by true and predicted class; None for several labels, or more than `MOST_IN_MATRIX` classes.
        positive: the name of the positive class, if there are two.
    """

    names: Sequence[str]
    columns: Mapping[str, np.ndarray]
    confusion: np.ndarray | None
    positive: str | None = None

    @classmethod
    def of(cls, tally: ClassTally, names: Sequence[str], positive: str | None) -> ClassReport:
        """The report for the tally of all ranks."""
        columns = {name: tally.by_class(name) for name in ("precision", "recall", "f1")}
        confusion = None
        if tally.pairs:
            confusion = np.zeros((len(names), len(names)), np.int64)
            confusion.flat[[*tally.pairs]] = [*tally.pairs.values()]
        return cls(names, {**columns, "support": tally.counts[:2].sum(0)}, confusion, positive)

    def as_json(self) -> dict[str, Any]:
        """All classes, as a list, because their names need not differ."""
        classes = [
            {"name": name, **{key: values[number].item() for key, values in self.columns.items()}}
            for number, name in enumerate(self.names)
        ]
        confusion = None if self.confusion is None else self.confusion.tolist()
        return {"classes": classes, "positive_class": self.positive, "confusion_matrix": confusion}

    def lines(self) -> list[str]:
        """A table for the terminal. Names come last, so that those of any width leave it aligned."""
        shown, selection = self._shown()
        lines = [f"{'precision':>9} {'recall':>7} {'f1':>7} {'support':>11}  class{selection}"]
        for number in shown:
            precision, recall, f1, support = (values[number] for values in self.columns.values())
            name = one_line(self.names[number]) + " (positive)" * (self.names[number] == self.positive)
            lines.append(f"{precision:9.4f} {recall:7.4f} {f1:7.4f} {support:11,}  {name}")
        return lines

    def draw(self) -> Figure:
        """Draw the confusion matrix, or without one the figures of the classes. For `write_picture`."""
        shown, selection = self._shown()
        rows = [_label(self.names[number]) for number in shown]
        if self.confusion is None:
            columns = ["precision", "recall", "f1"]
            shares = np.stack([self.columns[name][shown] for name in columns], axis=1)
            return _heat_map(f"Figures by class{selection}", shares, shares.round(2), rows, columns)
        counts = self.confusion[np.ix_(shown, shown)]
        support = self.columns["support"][shown]
        columns = rows
        if selection:  # also the classes that these are most often taken for
            mistakes = self.confusion[shown].sum(0)
            mistakes[shown] = 0
            others = np.argsort(-mistakes, kind="stable")[: min(_MOST_SHOWN // 2, np.count_nonzero(mistakes))]
            counts = self.confusion[np.ix_(shown, [*shown, *others])]
            counts = np.column_stack([counts, support - counts.sum(1)])
            columns = [*rows, *(_label(self.names[number]) for number in others), "(all others)"]
        shares = counts / np.maximum(support, 1)[:, None]
        figure = _heat_map(f"Confusion matrix{selection}; colour: share of the row", shares, counts, rows, columns)
        figure.axes[0].set(xlabel="predicted class", ylabel="true class")
        return figure

    def _shown(self) -> tuple[np.ndarray, str]:
        """The numbers of the classes that a reader can take in, and words for this selection."""
        if len(self.names) <= _MOST_SHOWN:
            return np.arange(len(self.names)), ""
        present = np.flatnonzero(self.columns["support"])
        worst = present[np.argsort(self.columns["f1"][present], kind="stable")[:_MOST_SHOWN]]
        return worst, f" (the {len(worst)} of {len(self.names):,} classes with the lowest F1)"


def _label(name: str) -> str:
    text = drawable(name)
    return text if len(text) <= _LONGEST_NAME else f"{text[: _LONGEST_NAME - 11]}...{text[-8:]}"


def _heat_map(title: str, shares: np.ndarray, numbers: np.ndarray, rows: list[str], columns: list[str]) -> Figure:
    cell_width = max(0.4, 0.09 * len(f"{numbers.max():,}"))
    figure = new_figure(4.5 + cell_width * len(columns), 3.2 + 0.33 * len(rows), title)
    axes = figure.add_subplot()
    axes.imshow(shares, cmap="Blues", vmin=0, vmax=1, aspect="auto")
    axes.set_yticks(range(len(rows)), rows)
    slant: dict[str, Any] = {"rotation": 45, "ha": "right", "rotation_mode": "anchor"}
    axes.set_xticks(range(len(columns)), columns, **(slant if max(map(len, columns)) > 4 else {}))
    for (row, column), number in np.ndenumerate(numbers):
        colour = "white" if shares[row, column] > 0.6 else "black"
        axes.text(column, row, f"{number:,}", color=colour, alpha=1 if number else 0.25, ha="center", va="center")
    return figure
