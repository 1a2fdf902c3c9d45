"""The main job, and the tests of GPUs, on several hosts that share cores, each in a session of its own."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

PARALLEL = Path(__file__).parents[2] / "parallel"
HABITS = f"{PARALLEL}/habits/test_habits.py"
MESHES = f"{PARALLEL}/distribute/test_compositions.py"
STRATEGIES = f"{PARALLEL}/device/test_device_composition.py"


@pytest.fixture
def on_hosts(hosts: None, is_mpi_wheel: bool, launch: Callable, repository: Path) -> Callable:
    """Runs Python with these arguments."""
    if not is_mpi_wheel:
        pytest.skip("the hosts of the benchmarks are started with options of the wheel's mpirun")
    program = str(repository / "tests/support/programs/on_hosts.py")

    def run(*arguments: str, num_hosts: int, ranks_per_host: int, seconds: int, **how: object) -> object:
        numbers = map(str, (num_hosts, ranks_per_host, seconds))
        return launch("python", program, *numbers, *arguments, timeout=seconds + 40, **how)

    return run


def test_ranks_that_wait_leave_their_cores_to_other_hosts(on_hosts: Callable, tmp_path: Path) -> None:
    """Torch with gradients that travel while backward runs: a rank waits for others in every way that there is."""
    settings = f"run.dir={tmp_path}/run", "training.max_steps=20", "run.curves=false"
    done = on_hosts("-m", "hpctrain.train", *settings, num_hosts=4, ranks_per_host=2, seconds=200)
    assert done.returncode == 0
    told = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (told["status"], told["num_nodes"], told["world_size"]) == ("completed", 4, 8)
    assert told["gradient_sync"].startswith("node_shared")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks_per_host", "seconds", "tests"),
    [
        pytest.param(1, 300, [HABITS, STRATEGIES, "-m", "not slow"], id="a share"),
        pytest.param(1, 20_000, [HABITS, STRATEGIES, MESHES], id="all on 2 ranks"),
        pytest.param(2, 40_000, [HABITS, STRATEGIES, MESHES], id="all on 4 ranks"),
    ],
)
def test_emulated_gpus_of_two_hosts(
    on_hosts: Callable, emulated_gpus: dict[str, str], ranks_per_host: int, seconds: int, tests: list[str]
) -> None:
    arguments = "-m", "pytest", "-p", "cuda_emulator", *tests, f"--ranks={2 * ranks_per_host}"
    done = on_hosts(*arguments, num_hosts=2, ranks_per_host=ranks_per_host, seconds=seconds, env=emulated_gpus)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout
