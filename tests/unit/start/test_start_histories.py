"""No history of an operator's commands loses, swaps or overwrites a run: see support/histories."""

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test
from support.histories.machine import Operator

SLOW = [pytest.param(number, 500, 4 if number > 2 else 12, marks=pytest.mark.slow) for number in range(1, 21)]
"""10,000 histories. A move may be several commands, and a command several launches."""


@pytest.mark.parametrize(("number", "histories", "moves"), [(0, 15, 6), *SLOW])
def test_the_invariants_hold_after_every_move(number, histories, moves):
    made = []

    def operator():
        made.append(1)
        return Operator()

    how = settings(
        max_examples=histories,
        stateful_step_count=moves,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],  # the thread of the backup makes a failure hard to shrink
    )
    run_state_machine_as_test(seed(number)(operator), settings=how)
    assert len(made) >= histories
