"""Stops, restarts and ends of ranks that have workers: every kind and every start method, under several launchers."""

import json
import signal
import socket
import sys
from pathlib import Path

import pytest

SUPERVISE = "python -m hpctrain.supervise --ranks 2 --restarts 0"
# The command before the script, the signal that it gets, and whether the script imports mpi4py.
LAUNCHES = {
    "mpich": ("mpirun -n 2 python", signal.SIGUSR1, "mpi4py"),
    "supervise": (f"{SUPERVISE} --launcher mpirun --", signal.SIGTERM, "mpi4py"),
    "srun": ("srun -n 2 --overcommit --mpi=pmix python", signal.SIGUSR1, "plain"),
    "torchrun": ("torchrun --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {port}", signal.SIGTERM, "plain"),
}


@pytest.mark.parametrize(
    "name", ["mpich", *(pytest.param(n, marks=pytest.mark.slow) for n in LAUNCHES if n != "mpich")]
)
def test_a_stop_loses_no_worker_and_the_next_start_ends(start, repository, tmp_path, request, name):
    launcher, number, imports = LAUNCHES[name]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        launcher = launcher.format(port=probe.getsockname()[1])
    command = [*launcher.split(), str(repository / "tests/support/programs/all_workers.py"), imports]
    venv = request.getfixturevalue("mpich_venv") if name == "mpich" else Path(sys.prefix)  # MPICH's has no torch
    env = {"PYTHONPATH": str(repository), **(request.getfixturevalue("cluster") if name == "srun" else {})}

    first = start(*command, cwd=tmp_path, venv=venv, env=env)
    first.wait_until((tmp_path / "ready").exists, "a step with all workers", 300)
    first.process.send_signal(number)
    stopped = first.finish(100)
    assert stopped.returncode == (1 if name == "torchrun" else 75)  # torchrun takes its own signal for an error
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["status"], summary["steps"]) == ("preempted", 2)

    resumed = start(*command, cwd=tmp_path, venv=venv, env=env).finish(300)
    assert resumed.returncode == 0
    assert f"total 10 with {6 if name == 'mpich' else 9} workers" in resumed.stdout
    assert "Traceback" not in resumed.stderr
