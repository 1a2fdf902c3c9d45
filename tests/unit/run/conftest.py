from __future__ import annotations

import time

import pytest
from manual_clock import Now


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> Now:
    now = Now()
    monkeypatch.setattr(time, "perf_counter", now.perf_counter)
    return now
