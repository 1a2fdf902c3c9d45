"""Ranks get the same answer to whether all have come, whoever gives up."""

import time
from math import inf

import pytest
from support.threads_world import run

from hpctrain.adopt.roll_call import RollCall


@pytest.mark.parametrize("late", [0, 2])
@pytest.mark.parametrize("seconds", [0.01, inf])
def test_all_ranks_agree(late, seconds):
    answers = {}

    def attend(comm):
        roll_call = RollCall(comm)
        while comm.rank == late and seconds < inf and len(answers) < 2:  # as if it waited for their weights
            time.sleep(0.01)
        answers[comm.rank] = roll_call.attend(inf if comm.rank == late else seconds)
        roll_call.close()

    run(3, attend)
    assert answers == dict.fromkeys(range(3), seconds == inf)
