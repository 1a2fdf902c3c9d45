"""The record of the meshes that refuse a habit, in refused.txt, and its lists in docs/reference/habits.md.

A mesh in the record refuses the habit on two nodes, at both widths. On one node, where ranks share their weights, it
may also work.

Some habits let ranks wait in different groups, because one alone reads a divided weight, and so end the job. These are
in refused_on_some_ranks.txt, and only the survey can run them.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from habits.habit import all_habits
from habits.meshes import MESHES

Pairs = set[tuple[str, str]]
"""Names of a habit and of a mesh."""

REFUSED = Path(__file__).with_name("refused.txt")
ON_SOME_RANKS = Path(__file__).with_name("refused_on_some_ranks.txt")
PAGE = Path(__file__).parents[3] / "docs" / "reference" / "habits.md"
_HEAD = "<!-- The lists are written by: python tests/parallel/habits NAME --record -->\n"


def read(path: Path) -> Pairs:
    lines = (line.split() for line in path.read_text().splitlines())
    return {(habit, mesh) for habit, *meshes in filter(None, lines) for mesh in meshes}


def write(path: Path, pairs: Pairs) -> None:
    """With empty lines, so that changes of neighbours can be merged."""
    path.write_text("\n".join(f"{habit} {' '.join(meshes)}\n" for habit, meshes in _by_habit(pairs).items()))


def page() -> str:
    """The text of the page, with the lists of the record at its end."""
    habits = all_habits()
    refused: dict[str, dict[str, list[str]]] = defaultdict(dict)  # names of habits, by meshes and title
    on_all, on_some = _by_habit(read(REFUSED)), _by_habit(read(ON_SOME_RANKS))
    for name in sorted(on_all.keys() | on_some.keys()):
        meshes = [*_in_short(on_all.get(name, [])), *(f"({mesh})" for mesh in _in_short(on_some.get(name, [])))]
        refused[", ".join(meshes)].setdefault(habits[name].title, []).append(f"`{name}`")
    lines = [PAGE.read_text().partition(_HEAD)[0], _HEAD]
    for heading in sorted(refused):
        lines.append(f"\n**With {heading}:**\n\n")
        lines += [f"- {title} ({', '.join(names)})\n" for title, names in refused[heading].items()]
    return "".join(lines)


def _by_habit(pairs: Pairs) -> dict[str, list[str]]:
    found = {habit: [mesh for mesh in MESHES if (habit, mesh) in pairs] for habit in all_habits()}
    return {habit: meshes for habit, meshes in found.items() if meshes}


def _in_short(names: list[str]) -> list[str]:
    """With the name of an axis for all meshes that have it."""
    if len(names) == len(MESHES):
        return ["every mesh"]
    kinds = {axis: {name for name in MESHES if MESHES[name].has(axis)} for axis in ("tensor", "pipeline", "domain")}
    kinds["shard_parameters"] = {name for name in MESHES if name.startswith("shard_parameters")}
    whole = {kind: meshes for kind, meshes in kinds.items() if meshes <= {*names}}
    return [*whole, *(name for name in names if not any(name in meshes for meshes in whole.values()))]
