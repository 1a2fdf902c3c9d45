"""The soft limit of open files rises when a process joins the world."""

from __future__ import annotations

import resource
import subprocess
import sys

import pytest

from hpctrain.launch.open_files import raise_open_files_limit


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ((1024, 4096), [(4096, 4096)]),
        ((1024, 2**30), [(2**16, 2**30)]),
        ((1024, resource.RLIM_INFINITY), [(2**16, resource.RLIM_INFINITY)]),
        ((1024, 1024), []),
        ((2**20, 2**30), []),
    ],
)
def test_it_rises_and_never_falls(limits: tuple[int, int], expected: list, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda kind, new: calls.append(new))
    raise_open_files_limit()
    assert calls == expected


def test_init_raises_it() -> None:
    program = (
        "from resource import *; setrlimit(RLIMIT_NOFILE, (64, 512))\n"
        "import hpctrain; hpctrain.init(); print(*getrlimit(RLIMIT_NOFILE))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "512 512\n", done.stderr
