"""What ranks set for their MPI, its thread level, and the cores that they find under wrapper scripts."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

SAY = """
import json, os
from hpctrain.launch.world import join
world = join()
variables = {name: value for name, value in os.environ.items() if name.startswith("OMPI_MCA_")}
if world.comm.rank == 0:
    print(json.dumps({"crowded": world.group.tuning.crowded, "notes": world.notes, **variables}))
"""
# Rank 0 is in a blocking call while rank 1 waits for a task of both, which no thread runs.
CROSSED = """
import threading
import numpy as np
import hpctrain
world = hpctrain.init(thread_level="funneled")
from mpi4py import MPI
assert MPI.Query_thread() == MPI.THREAD_FUNNELED
long, short = np.ones(2**20), np.ones(3)
request = world.all_reduce_async(long)
if world.rank == 1:
    request.wait()
assert (world.all_reduce(short, algorithm="native") == 2).all() and (request.wait() == 2).all()
assert "hpctrain background communication" not in [thread.name for thread in threading.enumerate()]
"""
TRAIN = ("python", "-m", "hpctrain.train", "model.engine=numpy", "training.max_steps=3", "run.curves=false")


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
@pytest.mark.parametrize("same_core", [False, True])
def test_crowding_under_a_wrapper_script(launch: Callable, tmp_path: Path, same_core: bool) -> None:
    first, second = sorted(os.sched_getaffinity(0))[:2]
    wrapper = tmp_path / "wrapper.sh"
    wrapper.write_text(
        f"taskset -pc $((OMPI_COMM_WORLD_RANK ? {first if same_core else second} : {first})) $$ >/dev/null\n"
        'timeout 50 "$@"\nexit $?\n'
    )
    said = json.loads(launch("sh", str(wrapper), "python", "-c", SAY, ranks=2).stdout)
    assert said["crowded"] == same_core
    assert any("2 ranks share 1 core" in note for note in said["notes"]) == same_core
    assert same_core or "OMPI_MCA_mpi_yield_when_idle" not in said


def test_a_parameter_file_is_respected(launch: Callable, is_mpi_wheel: bool, tmp_path: Path) -> None:
    (tmp_path / ".openmpi").mkdir()
    (tmp_path / ".openmpi" / "mca-params.conf").write_text("btl = ^uct,ofi\n")
    said = json.loads(launch("python", "-c", SAY, ranks=1, env={"HOME": str(tmp_path)}).stdout)
    assert said.get("OMPI_MCA_btl") != "^ofi"
    assert said.get("OMPI_MCA_osc") == ("^ucx" if is_mpi_wheel else None)


def test_asynchronous_calls_end_without_threads(launch: Callable) -> None:
    assert launch("python", "-c", CROSSED, ranks=2).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", ["parallel.gradient_sync=replicated", "parallel.gradient_sync=node_shared", "parallel.shard=gradients"]
)
def test_the_thread_level_does_not_change_the_weights(launch: Callable, tmp_path: Path, setting: str) -> None:
    for level in ("multiple", "serialized"):
        done = launch(
            *TRAIN, setting, "comm.bucket_bytes=1", f"comm.thread_level={level}", f"run.dir={tmp_path / level}", ranks=3
        )
        assert done.returncode == 0
        assert ("thread level is serialized" in done.stdout) == (level == "serialized")
    assert len({json.loads(file.read_text())["weights_sha256"] for file in tmp_path.glob("*/summary.json")}) == 1


def test_what_needs_threads_is_refused(launch: Callable, tmp_path: Path) -> None:
    done = launch(*TRAIN, "comm.thread_level=serialized", "comm.stall_action=stop", f"run.dir={tmp_path}", ranks=1)
    assert done.returncode == 2
    assert 'stall_action="stop" needs the thread level "multiple"' in done.stderr


BACKWARD_ON_A_GPU = f"""
import sys, threading
sys.path.insert(0, {str(Path(__file__).parents[2] / "without_gpu")!r})
import hpctrain
world = hpctrain.init(thread_level=sys.argv[1])
import cuda_emulator, torch
weights = torch.ones(1, device="cuda", requires_grad=True)
weights.register_hook(lambda _: print(threading.current_thread() is threading.main_thread()))
weights.square().backward()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("emulated_gpus")
@pytest.mark.parametrize(("level", "is_main_thread"), [("funneled", "True"), ("serialized", "False")])
def test_backward_runs_in_a_thread_that_may_call_mpi(launch: Callable, level: str, is_main_thread: str) -> None:
    done = launch("python", "-c", BACKWARD_ON_A_GPU, level, ranks=2)
    assert done.stdout.count(is_main_thread) == 2, done.stderr
