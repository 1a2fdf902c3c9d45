"""pipeline.png: both grids, each pass where it belongs."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.simulate import Simulation, Timeline, Times
from hpctrain.run.reporters.pipeline_grid import draw

pytest.importorskip("matplotlib")


def step(name: str, micro_batches: int, message: float = 0.0) -> Timeline:
    """Of three stages; forward passes take 10 ms, backward passes 20 ms."""
    schedule = lower(SCHEDULES[name](3, micro_batches, 0), window=2)
    seconds = [0.01] * schedule.placement.num_chunks
    return Simulation(schedule).run(Times(seconds, seconds, seconds, [message] * len(seconds)))


def test_each_pass_is_drawn_with_its_number_and_the_bubble_stands_above() -> None:
    figure = draw(step("1f1b", 4), step("1f1b", 4, 0.001), "title")
    planned, measured = figure.axes
    assert planned.get_title(loc="left") == "planned: stages wait 33% of the time"  # 2 / (4 + 2)
    assert measured.get_title(loc="left") == "measured: stages wait 36% of the time"
    first, *_ = planned.collections
    corners = [path.get_extents() for path in first.get_paths()]
    assert [(round(its.x0), round(its.x1)) for its in corners][:4] == [(0, 10), (10, 20), (20, 30), (70, 90)]
    assert [text.get_text() for text in planned.texts if text.get_position()[1] == 2] == [*"00112233"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["interleaved_1f1b", "zero_bubble", "zb_v"])
def test_every_kind_of_pass_has_its_colour(name: str, tmp_path: Path) -> None:
    figure = draw(step(name, 5), step(name, 5), "title")
    named = [text.get_text() for text in figure.axes[0].get_legend().get_texts()]
    assert ("weight gradient" in named) == (name != "interleaved_1f1b")
    assert figure.axes[1].get_xlabel() == ("" if name == "zero_bubble" else "lighter: later chunks of a stage")
    figure.savefig(tmp_path / "grid.png")
