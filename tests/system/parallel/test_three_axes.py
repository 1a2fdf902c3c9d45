"""A user's module on three axes at once, which needs more ranks than the parallel tests have."""

from __future__ import annotations

from collections.abc import Callable

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("third", ["pipeline", "shard"])
def test_domain_and_tensor_with_stages_and_with_replicas(launch: Callable, third: str) -> None:
    tests = ("tests/parallel/distribute/test_axes_together.py", "-m", "slow", "-k", f"third_axis and {third}")
    done = launch("python", "-m", "pytest", "-q", *tests, "--ranks", "8", ranks=8, timeout=600)
    assert done.returncode == 0
    assert "1 passed" in done.stdout
