"""Tables as CSV and as LaTeX, in which the text of users stays text."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Sequence

from hpctrain.base.printable import one_line, printable

_FORMULA = ("=", "+", "-", "@")  # a spreadsheet computes such a cell, unless an apostrophe comes first
_LATEX = str.maketrans(
    {
        **{sign: f"\\{sign}" for sign in "#$%&_{}"},
        **{sign: f"{{{sign}}}" for sign in "[]*-`"},  # after the end of a row, and in ligatures
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        '"': r"\texttt{\char34}",
        "µ": r"\textmu{}",
    }
)
_LONG = 40  # characters in a cell, from which on its column is wrapped


def as_csv(rows: Iterable[Iterable[object]]) -> str:
    """None is an empty cell."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(_cell, row) for row in rows)
    return text.getvalue()


def _cell(value: object) -> object:
    return "'" * value.lstrip().startswith(_FORMULA) + printable(value) if isinstance(value, str) else value


def as_latex(caption: str, rows: Sequence[Sequence[str]]) -> str:
    """A `table` that needs no package; the first row is its head."""
    head, *body = (" & ".join(map(_latex, row)) + r" \\" for row in rows)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)][1:]
    columns = "".join(rf"p{{{0.65 / len(widths):.2f}\linewidth}}" if width > _LONG else "r" for width in widths)
    begin = [r"\begin{table}[htbp]", r"\centering\small", rf"\caption{{{_latex(caption)}}}"]
    tabular = [rf"\begin{{tabular}}{{l{columns}}}", r"\hline", head, r"\hline", *body, r"\hline", r"\end{tabular}"]
    return "\n".join([*begin, *tabular, r"\end{table}", ""])


def _latex(text: str) -> str:
    return one_line(text).translate(_LATEX)
