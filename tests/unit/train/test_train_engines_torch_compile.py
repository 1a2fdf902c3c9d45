"""The cache of `training.compile` belongs to the user."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hpctrain.errors import EnvironmentProblem
from hpctrain.train.engines.torch_compile import make_cache_private


def test_the_cache_is_closed_to_others_and_theirs_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o775)
    for cache in (tmp_path / "new", tmp_path):
        make_cache_private(cache)
        assert cache.stat().st_mode & 0o777 == 0o700
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(EnvironmentProblem, match=f"belongs to user {os.getuid()}.*set TMPDIR"):
        make_cache_private(tmp_path)
