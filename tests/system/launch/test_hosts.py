"""The main job, and the tests of GPUs, on several hosts that share cores, each in a session of its own."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from hpctrain.run_dir.run_dir import RunDir

PARALLEL = Path(__file__).parents[2] / "parallel"
HABITS = f"{PARALLEL}/habits/test_habits.py"
MESHES = f"{PARALLEL}/distribute/test_compositions.py"
STRATEGIES = f"{PARALLEL}/device/test_device_composition.py"
SIGNALLED = str(PARALLEL.parent / "support/programs/signalled_job.py")
TINY = (
    *("model.engine=numpy", "model.kind=mlp", "model.hidden=[256,300]", "optimizer.name=momentum", "run.curves=false"),
    *("training.dtype=float64", "training.batch_size=192", "training.max_steps=6"),
)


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


@pytest.mark.slow
def test_ranks_that_wait_leave_their_cores_to_other_hosts(on_hosts: Callable, tmp_path: Path) -> None:
    """Torch with gradients that travel while backward runs: a rank waits for others in every way that there is."""
    settings = f"run.dir={tmp_path}/run", "training.max_steps=20", "run.curves=false"
    done = on_hosts("-m", "hpctrain.train", *settings, num_hosts=4, ranks_per_host=2, seconds=200)
    assert done.returncode == 0
    told = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (told["status"], told["num_nodes"], told["world_size"]) == ("completed", 4, 8)
    assert told["gradient_sync"].startswith("node_shared")


@pytest.mark.slow
def test_emulated_gpus_of_two_hosts(on_hosts: Callable, emulated_gpus: dict[str, str]) -> None:
    tests = HABITS, STRATEGIES, MESHES, "--share=quick", "--ranks=4"
    arguments = "-m", "pytest", "-p", "cuda_emulator", *tests
    done = on_hosts(*arguments, num_hosts=2, ranks_per_host=2, seconds=900, env=emulated_gpus)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout


def stop_and_continue(on_hosts: Callable, launch: Callable, folder: Path, first: int, second: int, ranks: int) -> dict:
    """The summary of a run that is stopped on `first` hosts and continued on `second`, each with these `ranks`."""
    run_dir, how = RunDir(folder / "run"), {"ranks_per_host": ranks, "seconds": 900}
    done = on_hosts(SIGNALLED, "SIGUSR1", *TINY, f"run.dir={run_dir.path}", num_hosts=first, **how)
    assert done.returncode == 0, done.stderr
    stopped = json.loads(run_dir.summary.read_text())
    assert [stopped[key] for key in ("status", "steps", "world_size")] == ["preempted", 3, first * ranks]
    done = on_hosts("-m", "hpctrain.train", f"run.dir={run_dir.path}", "run.resume=auto", num_hosts=second, **how)
    assert done.returncode == 0, done.stderr
    assert {*run_dir.stalls.parent.iterdir()} == {run_dir.rank_log(0), *map(run_dir.node_flights, range(second))}
    assert launch("python", "-m", "hpctrain.train", *TINY, f"run.dir={folder}/alone").returncode == 0
    ours, alone = (load_file(folder / run / "checkpoints/step-00000006/model.safetensors") for run in ("run", "alone"))
    for name, expected in alone.items():
        np.testing.assert_allclose(ours[name], expected, atol=1e-12)
    return json.loads(run_dir.summary.read_text())


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second", "ranks"), [(3, 2, 2)], ids=["6_then_4"])
def test_a_stopped_run_continues_on_fewer_hosts(
    on_hosts: Callable, launch: Callable, tmp_path: Path, first: int, second: int, ranks: int
) -> None:
    summary = stop_and_continue(on_hosts, launch, tmp_path, first, second, ranks)
    assert [summary[key] for key in ("status", "num_nodes", "world_size")] == ["completed", second, second * ranks]


@pytest.mark.slow
@pytest.mark.parametrize("signal", ["SIGKILL", "SIGSTOP"])
def test_the_last_calls_of_a_lost_rank_leave_its_host(
    on_hosts: Callable, launch: Callable, tmp_path: Path, signal: str
) -> None:
    settings = f"run.dir={tmp_path}/run", "comm.stall_seconds=20", "comm.stall_action=stop"
    assert on_hosts(SIGNALLED, signal, *TINY, *settings, num_hosts=2, ranks_per_host=2, seconds=200).returncode
    shown = launch("python", "-m", "hpctrain.flight", f"{tmp_path}/run").stdout
    assert "last call" in shown.partition("\nrank 2 of 4")[2].partition("\nrank 3 of 4")[0]
