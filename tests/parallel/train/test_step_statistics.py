"""What step statistics gather from all ranks."""

from __future__ import annotations

import numpy as np

from hpctrain import Group
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.run.timing.step_timer import SECTIONS


def test_rank_0_gets_the_steps_of_all_ranks(group: Group) -> None:
    """A rank that did more steps, at its own pace, shows its last ones."""
    step_statistics = StepStatistics()
    for step in range(5 + group.rank):
        step_statistics.add({**dict.fromkeys(SECTIONS, 0.0), "compute": group.rank + step / 100, "other": 1.0}, 1)
    steps = step_statistics.gather_steps(group)
    if group.rank:
        assert steps == {}
    else:
        ranks = np.arange(group.size)
        last = ranks + (4 + ranks) / 100
        np.testing.assert_allclose(steps["compute"], [last - 0.01, last], rtol=1e-6)
        assert steps["other"].shape == (2, group.size)
        assert not steps["data"].any()


def test_the_samples_of_a_step_are_those_of_all_ranks(group: Group) -> None:
    """Only rank 0 has a sample of the short batch."""
    step_statistics = StepStatistics()
    for samples in (4, 4, int(group.rank == 0), 4):
        step_statistics.add({"compute": 1.0}, samples)
    assert step_statistics.totals(group)["step_samples"] == {"usual": 4 * group.size, "others": {"-2": 1}}
