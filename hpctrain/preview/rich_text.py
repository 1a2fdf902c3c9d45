"""Prints a preview. Headings mark what is learned, so colour only adds emphasis."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from rich.console import Console

from hpctrain.base.formatting import columns
from hpctrain.base.printable import encodable, one_line, say
from hpctrain.data.class_counts import ClassCounts
from hpctrain.data.sample_view import LEARNED
from hpctrain.preview.content import Preview

_MOST_LISTED = 100  # columns or classes


def print_preview(preview: Preview) -> None:
    """Prints all of it but the images."""
    say(one_line(preview.summary))
    if use := preview.column_use:
        say(f"  inputs    {_listed(use.inputs)}")
        if use.target:
            say(f"  target    {one_line(use.target)}")
        say(f"  not used  {_listed(use.unused)}")
    if preview.class_counts:
        _print_classes(preview.class_counts)
    say("\nthe first training sample, as the model gets it")
    console = Console(force_jupyter=False)
    parts = preview.draws[0][0].parts
    width = max((len(heading) for heading, _ in parts), default=0)
    for heading, text in parts:
        line = encodable(one_line(f"  {heading:<{width}}  {text}"), sys.stdout)
        console.out(line, style="bold green" if heading == LEARNED else None, highlight=False)
    say("")
    for note in preview.notes:
        say(f"note: {one_line(note)}")


def _listed(names: Sequence[str]) -> str:
    rest = f", and {len(names) - _MOST_LISTED:,} more" if len(names) > _MOST_LISTED else ""
    return one_line(", ".join(names[:_MOST_LISTED])) + rest or "-"


def _print_classes(counts: ClassCounts) -> None:
    rows = [["class", "training", "share", "test", "share"]]
    for number, name in enumerate(counts.names[:_MOST_LISTED]):
        row = [one_line(name)]
        for side in (counts.train, counts.test):
            row += [f"{side[number]:,}", f"{side[number] / max(side.sum(), 1):.1%}"]
        rows.append(row)
    say("\n" + "\n".join(columns(rows)))
    if len(counts.names) > _MOST_LISTED:
        say(f"  and {len(counts.names) - _MOST_LISTED:,} more classes")
