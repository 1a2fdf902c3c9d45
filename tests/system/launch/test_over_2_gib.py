"""Transfers of more than 2 GiB. Two ranks need about 18 GB together, so these tests run one after another."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

COLLECTIVES = ("broadcasts", "messages", "reductions", "gathers", "windows")
ON_TOP_OF_THEM = ("objects", "state", "torch_distributed", "horovod")
TRANSFERS = {
    "Open MPI": (*COLLECTIVES, *ON_TOP_OF_THEM),
    "MPICH": ("messages", "reductions"),
    "local shared memory": COLLECTIVES,
}


@pytest.mark.slow
@pytest.mark.xdist_group("long_transfers")
@pytest.mark.parametrize("library", TRANSFERS)
def test_more_than_2_gib_arrive(
    launch: Callable, repository: Path, request: pytest.FixtureRequest, library: str
) -> None:
    env = {"PYTHONPATH": str(repository / "tests")}
    # A launch for each, because a process may keep freed memory.
    for name in TRANSFERS[library]:
        program = ("-m", "support.long_transfers", name)
        if library == "local shared memory":
            done = launch("python", "-m", "hpctrain.local", "-n", "2", *program, env=env, timeout=900)
        else:
            venv = request.getfixturevalue("mpich_venv") if library == "MPICH" else Path(sys.prefix)
            done = launch("python", *program, ranks=2, venv=venv, env=env, timeout=900)
        assert done.returncode == 0
        assert done.stdout.count(f"{name} are right over {library}") == 2
