"""Which meshes of ranks train as one process does, with which schedule and which state sharded? All are tried.

A run with all world sizes replaces docs/reference/meshes.md. It takes minutes, and says nothing of speed.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import groupby
from math import prod
from operator import itemgetter
from pathlib import Path
from typing import Any

from benchmarks.compositions.rank import AXES, LAYERS, SCHEDULES, STATES, STEPS, read_cells
from benchmarks.compositions.rank import cells as cells_of
from benchmarks.harness.arguments import positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.machine import ROOT, describe_machine
from benchmarks.harness.page import measured_on
from benchmarks.harness.result_files import (
    LATEST,
    command_line,
)

PAGE = ROOT / "docs" / "reference" / "meshes.md"
RANKS = [1, 2, 4, 6, 8]
LONGEST_SECONDS = 3600.0  # of one world: what takes longer hangs
TEXT = """\
# Tested meshes

A small GPT with {layers} layers, in float64 with dropout, AdamW and gradient clipping, trains {steps} steps on each
mesh. Each row has the largest relative difference of all losses, gradient norms and weights from one process with the
same batches, over these variants:

- Weights and state: {states}.
- Schedules of a pipeline: {schedules}. With `domain`, only `gpipe` is tested.

There are {num_cells} combinations, of which {num_refused} are refused; the largest difference is {largest:.0e}.
"""


def main() -> None:
    """Start a world of each size, and write the page."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    made.add_argument("--ranks", type=positive_numbers, default=RANKS, help="world sizes")
    made.add_argument("--out", type=Path, help="the page; for some world sizes only, one in benchmarks/latest/")
    made.add_argument("--results", type=Path, help="a file, of JSON lines; what it has is not tried again")
    asked = made.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asked.results or Path(folder) / "cells.jsonl"
        cells = [cell for ranks in asked.ranks for cell in tried(ranks, results)]
    out = asked.out or (PAGE if {*asked.ranks} >= {*RANKS} else LATEST / "compositions" / "result.md")
    environment = {"command": f"`{command_line('compositions', sys.argv[1:])}`", **describe_machine()}
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(f"{page(cells)}\n{measured_on(environment)}", encoding="utf-8")
    print(f"written: {out}")


def tried(ranks: int, results: Path) -> list[dict[str, Any]]:
    """All cells of so many ranks, with what came of each; those that `results` lacks are trained, and added to it."""
    print(f"training on {ranks} ranks", flush=True)
    script = str(Path(__file__).with_name("rank.py"))
    if not read_cells(results).keys() >= {*cells_of(ranks)}:
        finish(start([script, "--out", str(results)], ranks, tuned(ranks) | {"OMP_NUM_THREADS": "1"}), LONGEST_SECONDS)
    found = read_cells(results)
    return [{**asdict(cell), **found[cell]} for cell in cells_of(ranks)]


def page(cells: Sequence[Mapping[str, Any]]) -> str:
    """The text, the table of meshes, and the reasons of what is refused."""
    parts = [
        TEXT.format(
            layers=LAYERS,
            steps=STEPS,
            states=", ".join(f"`{state}`" for state in STATES),
            schedules=", ".join(f"`{schedule}`" for schedule in SCHEDULES),
            num_cells=len(cells),
            num_refused=sum("refusal" in cell for cell in cells),
            largest=max(cell.get("difference", 0.0) for cell in cells),
        )
    ]
    parts.append("\n" + "\n".join(_table(cells)) + "\n")
    if refused := [cell for cell in cells if "refusal" in cell]:
        parts.append("\n## Why some are refused\n\n")
        parts += [f"- {_mesh(cell)} {cell['schedule']} with {cell['state']}: {_reason(cell)}\n" for cell in refused]
    return "".join(parts)


def _reason(cell: Mapping[str, Any]) -> str:
    """Without the settings that are refused: the cell has them."""
    return str(cell["refusal"]).rpartition("do not go together: ")[2]


def _table(cells: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """A row for each mesh that has trained."""
    yield "| ranks | mesh | largest difference |"
    yield "| --- | --- | --- |"
    trained = [cell for cell in cells if "refusal" not in cell]
    for degrees, variants in groupby(trained, itemgetter(*AXES)):
        worst = max(variants, key=itemgetter("difference"))
        difference = f"{worst['difference']:.0e}" if worst["difference"] else "0"
        yield f"| {prod(degrees)} | {_mesh(worst)} | {difference} |"


def _mesh(cell: Mapping[str, Any]) -> str:
    return " x ".join(f"{axis}({cell[axis]})" for axis in AXES if cell[axis] > 1) or "one rank"


if __name__ == "__main__":
    main()
