"""A version of torch that is not supported is refused with the range."""

from __future__ import annotations

import pytest

from hpctrain.compat.torch_distributed.torch_registration import NEWEST, OLDEST, check_version
from hpctrain.errors import EnvironmentProblem


def test_versions() -> None:
    for major, minor in (OLDEST, NEWEST):
        check_version(f"{major}.{minor}.1+cpu")
    for version in ("1.13.1", f"{NEWEST[0]}.{NEWEST[1] + 1}.0a0+git1234"):
        with pytest.raises(EnvironmentProblem, match=rf"to {NEWEST[0]}.{NEWEST[1]}, and this is torch {version[:4]}"):
            check_version(version)
