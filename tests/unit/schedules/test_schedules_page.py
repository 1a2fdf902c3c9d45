"""What the page about pipelines says of schedules."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from hpctrain.base.formatting import percent
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.simulate import Simulation, Times, peak_activations

STAGES, MICRO_BATCHES = 4, 8
PAGE = (Path(__file__).parents[3] / "docs" / "pipeline.md").read_text()


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_table_has_what_the_simulator_finds(name: str) -> None:
    found = re.search(rf"^\| `{name}` \| (.*?) \| (.*?) \| ([\d.]+)", PAGE, re.MULTILINE)
    assert found, name
    formula, waits, kept = found.groups()
    schedule = lower(SCHEDULES[name](STAGES, MICRO_BATCHES, 0), window=STAGES // 2 + 1)
    num_chunks = schedule.placement.num_chunks
    of_a_chunk = [STAGES / num_chunks] * num_chunks
    bubble = Simulation(schedule).run(Times(of_a_chunk, of_a_chunk, of_a_chunk, [0.0] * num_chunks)).bubble
    assert waits == percent(bubble)
    assert eval(re.sub(r"(\d)m", r"\1*m", formula), {"p": STAGES, "m": MICRO_BATCHES}) == pytest.approx(bubble)
    assert float(kept) == max(peak_activations(schedule, of_a_chunk))
