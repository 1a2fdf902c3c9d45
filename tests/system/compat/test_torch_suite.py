"""PyTorch's own tests of a backend pass on "hpctrain": all that can run on CPU tensors."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from support.programs.outcomes import LEFT_OUT, PASSED, reported

# Why torch's tests do not apply.
DO_NOT_APPLY = re.compile(
    "CUDA|N[Cc][Cc][Ll]|{'nccl'}|no torchvision"  # GPUs and their library; a package that is not installed
    "|accelerator is not available|Need at least . accelerator devices"  # newer versions' words for GPUs
    "|expects the error messages of Gloo"
    "|[Ss]mall world size|(exact )?world size of 4"  # not for 4 ranks
    "|github.com/pytorch/pytorch/|NVIDIA internal CI"  # switched off by torch for all backends
)


@pytest.mark.slow
def test_all_that_apply_pass(launch: Callable, repository: Path) -> None:
    """Some of them need exactly 4 ranks."""
    script = "tests/support/programs/torch_suite.py"
    done = launch("python", script, ranks=4, env={"PYTHONPATH": str(repository)}, timeout=900)
    assert done.returncode == 0
    outcomes = reported(done.stdout)
    failed = {
        name: outcome
        for name, outcome in outcomes.items()
        if outcome != PASSED and not (outcome.startswith(LEFT_OUT) and DO_NOT_APPLY.search(outcome))
    }
    assert not failed
    assert sum(outcome == PASSED for outcome in outcomes.values()) > 60
