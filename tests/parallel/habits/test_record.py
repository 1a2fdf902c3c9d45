"""The record of refusals fits the habits and the manual, and the comparison finds what differs."""

from __future__ import annotations

import pytest
import torch

from habits import refusals
from habits.cells import Result, differences
from habits.habit import all_habits
from habits.meshes import MESHES


def test_the_table_in_the_manual_is_that_of_the_record() -> None:
    assert refusals.PAGE.read_text() == refusals.page(), "run python tests/parallel/habits NAME --record"


def test_nothing_that_must_work_is_recorded_as_refused() -> None:
    habits = all_habits()
    recorded = refusals.read(refusals.REFUSED) | refusals.read(refusals.ON_SOME_RANKS)
    assert not [(name, mesh) for name, mesh in recorded if habits[name].works(MESHES[mesh])]


@pytest.mark.parametrize(
    "other",
    [
        Result([("loss", 1 + 1e-8)], {"weight": torch.ones(2)}),
        Result([("loss", torch.nan)], {"weight": torch.ones(2)}),
        Result([("loss", None)], {"weight": torch.ones(2)}),
        Result([], {"weight": torch.ones(2)}),
        Result([("loss", 1.0)], {"weight": torch.ones(1)}),
        Result([("loss", 1.0)], {"weight": torch.tensor([1, torch.inf])}),
        Result([("loss", 1.0)], {"bias": torch.ones(2)}),
    ],
)
def test_a_difference_is_found(other: Result) -> None:
    expected = Result([("loss", 1.0)], {"weight": torch.ones(2)})
    assert not any(differences(expected, expected))
    assert any(differences(other, expected))
