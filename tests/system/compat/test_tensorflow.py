"""Horovod's API for TensorFlow and Keras, where TensorFlow is installed; make does not install it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("tensorflow")


def test_tensorflow_learns_on_all_ranks(launch: Callable, repository: Path) -> None:
    env = {"PYTHONPATH": str(repository)}
    done = launch("python", "tests/support/programs/tensorflow_rank.py", ranks=2, env=env, timeout=120)
    assert done.returncode == 0
