"""A user's module on three axes at once, which needs more ranks than the parallel tests have."""

from __future__ import annotations

from collections.abc import Callable

import pytest


@pytest.mark.slow
def test_domain_and_tensor_with_stages_and_with_replicas(launch: Callable) -> None:
    tests = ("tests/parallel/distribute/test_axes_together.py", "-m", "slow", "-k", "third_axis", "--ranks", "8")
    done = launch("python", "-m", "pytest", "-q", *tests, ranks=8, timeout=600)
    assert done.returncode == 0
    assert "2 passed" in done.stdout
