"""The main job on several hosts that share cores, each in a session of its own."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest


def test_ranks_that_wait_leave_their_cores_to_other_hosts(
    hosts: None, is_mpi_wheel: bool, launch: Callable, repository: Path, tmp_path: Path
) -> None:
    """Torch with gradients that travel while backward runs: a rank waits for others in every way that there is."""
    if not is_mpi_wheel:
        pytest.skip("the hosts of the benchmarks are started with options of the wheel's mpirun")
    program = str(repository / "tests/support/programs/on_hosts.py")
    done = launch(
        "python", program, f"run.dir={tmp_path}/run", "training.max_steps=20", "run.curves=false", timeout=240
    )
    assert done.returncode == 0
    told = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (told["status"], told["num_nodes"], told["world_size"]) == ("completed", 4, 8)
    assert told["gradient_sync"].startswith("node_shared")
