"""Reads hpctrain/README.md, the one place that says in which layer each folder and top-level module stands."""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "hpctrain"


def _read_layers() -> dict[str, list[str]]:
    layers = {}
    for section in (PACKAGE / "README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        layers[heading] = re.findall(r"^\| `(\w+)(?:/|\.py)` \|", section, re.MULTILINE)
    return layers


LAYERS = _read_layers()
"""By heading, the names in the first column of its table."""

CORE_LAYERS = [names for heading, names in LAYERS.items() if heading.startswith("Core ")]
"""From the lowest to the highest."""
