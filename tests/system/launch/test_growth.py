"""What a rank uses in each phase of a job grows no faster than the phase needs, up to 16,384 simulated ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.growth.counts import MEASURES, ROLES, WORLDS, count, excesses


@pytest.mark.slow
def test_only_a_planted_fault_grows_too_fast(tmp_path: Path) -> None:
    """In its steps every rank gathers from all, sends to all, and looks for a file of each."""
    counts = count(tmp_path, [*WORLDS, "planted:64", "planted:1024"])
    assert {phase for _, phase, *_ in counts} == {"start-up", "step", "save", "resume", "stall report", "end"}
    found = dict(excesses(counts))
    assert {key: text for key, text in found.items() if key[0] != "planted"} == {}
    assert found.keys() >= {("planted", "step", role, measure) for role in ROLES for measure in MEASURES}
