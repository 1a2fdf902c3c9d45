"""The pictures of the manual: the diagrams are current and agree with the code and the pages, and each one is shown."""

from __future__ import annotations

import re
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
IMAGES = ROOT / "docs" / "images"
DIAGRAMS = ["mesh", "ring", "shards", "schedules", "life_of_a_run", "tools"]


def picture(name: str) -> ModuleType:
    """The module that draws it. The folder `scripts` is not installed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [str(ROOT), *sys.path])
        return import_module(f"scripts.pictures.{name}")


@pytest.mark.parametrize("name", DIAGRAMS)
def test_a_diagram_is_current(name: str) -> None:
    is_current = (IMAGES / f"{name}.svg").read_bytes() == picture(name).draw()
    assert is_current, f"run make pictures ARGS={name}, and look at the result"


def test_the_ring_leaves_each_rank_its_own_block_and_then_all() -> None:
    states = [state for state, _ in picture("ring").steps()]
    complete = [[[block for block in range(4) if len(blocks[block]) == 4] for blocks in state] for state in states]
    assert complete[3] == [[0], [1], [2], [3]]
    assert complete[6:] == [[[0, 1, 2, 3]] * 4]


def test_the_shards_have_the_bytes_of_the_manual() -> None:
    totals = [picture("shards").memory(shard).total for shard in ("none", "optimizer", "gradients", "parameters")]
    n, k = 4, 1
    assert totals == [4 + 12 / k, 4 + 4 / k + 8 / n, 4 / k + 12 / n, 16 / n]


def test_each_picture_is_on_a_page() -> None:
    pages = "".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md"))
    linked = set(re.findall(r"\]\((?:\.\./)?images/([^)\s]+)", pages))
    assert {image.name for image in IMAGES.iterdir()} <= linked


def test_pictures_are_small() -> None:
    limits = {".svg": 60_000, ".png": 200_000}
    assert not [image.name for image in IMAGES.iterdir() if image.stat().st_size > limits[image.suffix]]
