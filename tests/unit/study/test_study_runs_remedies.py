"""Weak scaling tells why the computing of a job does not shrink in strong scaling."""

import numpy as np
import pytest
from made_runs import SECTIONS, MadeRuns, plan_of

from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.launch import command_of


@pytest.mark.parametrize(("weak", "causes"), [(1.0, ["too small a batch"]), (1.8, ["contention", "contention"])])
def test_the_same_strong_scaling_has_either_cause(tmp_path, weak, causes):
    plan = plan_of(tmp_path, ranks=(1, 2), repeats=1)
    for planned, seconds in zip(plan.runs, (1.0, 0.9, 1.0, weak), strict=True):
        MadeRuns()(command_of(plan, planned, tmp_path), planned.log(tmp_path))
        zeros = np.zeros((8, planned.ranks))
        np.savez(planned.run_dir(tmp_path).steps, **dict.fromkeys(SECTIONS, zeros) | {"compute": zeros + seconds})
    assert [remedy.cause for remedy in collect(plan, tmp_path).remedies] == causes
