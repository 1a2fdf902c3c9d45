"""Ranks that torch.distributed connects: under torchrun, and under a real srun that starts no MPI."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from pyarrow import parquet
from support.run_files import summary

JOB = ("-m", "hpctrain.train", "model.engine=numpy", "training.dtype=float64", "run.curves=false")
TORCHRUN = ("torchrun", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1")
SECONDS = 180.0  # on a very busy machine

ENDINGS = """
import os, signal, sys, time, warnings
from hpctrain.errors import SettingsError
from hpctrain.launch.world import join

comm = join().comm  # unlike `init` without the peer watch, so as if each rank were alone on its node
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # from Python 3.12
if (child := os.fork()) == 0:
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
comm.barrier()
if comm.rank == 1:
    with open("began", "w") as file:
        file.write(str(time.time()))
    if sys.argv[1] == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if sys.argv[1] == "refuses":
        raise SettingsError("wrong input")
    comm.abort(75)
time.sleep(100)
"""
OWN_GROUP = """
import os, sys, torch, torch.distributed as dist
import hpctrain

if sys.argv[1] == "before":
    dist.init_process_group("gloo")
world = hpctrain.init()
# After a restart, torch's own group may read the addresses of the first attempt. hpctrain's must not.
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    if sys.argv[1] == "after":
        assert not dist.is_initialized()
        dist.init_process_group("gloo")
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.destroy_process_group()
    assert world.all_reduce(total).item() == 4
    if world.rank == 1 and sys.argv[1] == "after":
        raise ValueError("the first attempt fails")
assert world.all_reduce(torch.ones(1)).item() == 2
print("done")
"""
UNCHANGED = """
import os
os.environ["OMP_NUM_THREADS"] = "3"
import torch, torch.distributed as dist
assert not dist.is_initialized() and not torch.cuda.is_initialized()
dist.init_process_group("gloo")
total = torch.tensor([torch.get_num_threads()])
dist.all_reduce(total)
print("threads together", total.item())
"""
ON_GPUS = """
import hpctrain
world = hpctrain.init()
import torch
assert not torch.cuda.is_initialized()
total = world.all_reduce(torch.ones(3, device=world.device))
assert total.tolist() == [2, 2, 2]
print(f"{world.device} {world.describe_path(total)}")
"""


@pytest.fixture
def without_mpi(repository: Path) -> dict[str, str]:
    return {"PYTHONPATH": f"{repository}/tests/without_mpi"}


def srun(ranks: int) -> tuple[str, ...]:
    return "srun", "--time=4", "--mpi=none", f"--ntasks={ranks}"


def test_torchrun_trains_a_job_as_one_process_does(launch: Callable, tmp_path: Path) -> None:
    job = (*JOB, "training.max_steps=6")
    done = launch(*TORCHRUN, "--nproc-per-node=2", *job, f"run.dir={tmp_path}/two", timeout=SECONDS)
    assert done.returncode == 0
    assert "none: Gloo" in done.stdout
    assert launch("python", *job, f"run.dir={tmp_path}/one").returncode == 0
    assert summary(tmp_path / "two")["world_size"] == 2
    assert summary(tmp_path / "two")["final"] == pytest.approx(summary(tmp_path / "one")["final"], rel=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_script_has_a_process_group_of_its_own(launch: Callable, tmp_path: Path, when: str) -> None:
    (tmp_path / "own.py").write_text(OWN_GROUP)
    restarts = "--max-restarts=1" if when == "after" else "--max-restarts=0"
    secret = {"HPCTRAIN_SECRET": "0123456789abcdef" * 2} if when == "after" else {}  # they meet in torchrun's store
    done = launch(*TORCHRUN, "--nproc-per-node=2", restarts, "own.py", when, cwd=tmp_path, env=secret, timeout=SECONDS)
    assert (done.returncode, done.stdout.count("done")) == (0, 2)
    assert ("ValueError: the first attempt fails" in done.stderr) == (when == "after")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "code", "message"),
    [("refuses", 2, "wrong input"), ("aborts", 75, ""), ("killed", 137, "rank 1 of 3 on ")],
)
def test_all_ranks_end_within_seconds_of_one(
    launch: Callable, cluster: dict, without_mpi: dict, tmp_path: Path, how: str, code: int, message: str
) -> None:
    (tmp_path / "end.py").write_text(ENDINGS)
    done = launch(*srun(3), "python", "end.py", how, env=cluster | without_mpi, cwd=tmp_path, timeout=SECONDS)
    (tmp_path / "ended").touch()
    assert (tmp_path / "ended").stat().st_mtime - float((tmp_path / "began").read_text()) < 15
    assert done.returncode == code
    said = [line for line in done.stderr.splitlines() if not line.startswith("srun: ")]
    assert [line.startswith(f"hpctrain: {message}") for line in said] == ([True] if message else [])
    assert not list(tmp_path.glob(".hpctrain-*"))


@pytest.mark.slow
def test_a_run_stops_and_resumes_with_and_without_mpi(
    start: Callable, launch: Callable, cluster: dict, tmp_path: Path
) -> None:
    job = (*JOB, "parallel.shard=optimizer", "training.epochs=1000", "run.log_every=1", "run.resume=auto")
    in_parts = (*job, f"run.dir={tmp_path}/parts")
    assert launch("python", *in_parts, "training.max_steps=3", ranks=3).returncode == 0
    running = start(*srun(2), "python", *in_parts, "training.max_steps=20000", env=cluster, cwd=tmp_path)
    running.wait_until(lambda: "step    10/" in running.stdout(), "step 10", SECONDS)
    running.process.send_signal(signal.SIGUSR1)
    stopped = running.finish(SECONDS)
    assert stopped.returncode == 75
    assert "srun has not started Open MPI" in stopped.stdout + stopped.stderr
    steps = f"training.max_steps={summary(tmp_path / 'parts')['steps'] + 3}"
    assert launch("python", *in_parts, steps, ranks=2).returncode == 0
    assert launch("python", *job, steps, f"run.dir={tmp_path}/whole").returncode == 0
    assert summary(tmp_path / "parts")["final"] == pytest.approx(summary(tmp_path / "whole")["final"], rel=1e-8)


@pytest.mark.slow
def test_an_unchanged_script_runs_with_its_own_threads(
    launch: Callable, cluster: dict, without_mpi: dict, tmp_path: Path
) -> None:
    (tmp_path / "plain.py").write_text(UNCHANGED)
    supervise = ("hpctrain", "supervise", "--ranks=2", "--launcher=srun --mpi=none", "--", "plain.py")
    done = launch(*supervise, env=cluster | without_mpi, cwd=tmp_path, timeout=SECONDS)
    assert (done.returncode, done.stdout.count("threads together 6")) == (0, 2)


@pytest.mark.slow
def test_two_hosts_connect_and_the_ranks_of_each_share_memory(
    hosts: None, launch: Callable, repository: Path, tmp_path: Path
) -> None:
    on_hosts = ("python", str(repository / "tests/support/programs/on_hosts.py"), "2", "2", "150")
    variables = {"HPCTRAIN_LAUNCHER": "torch", "HPCTRAIN_RENDEZVOUS": str(tmp_path)}
    done = launch(*on_hosts, *JOB, "training.max_steps=6", f"run.dir={tmp_path}/run", env=variables, timeout=SECONDS)
    assert done.returncode == 0
    told = summary(tmp_path / "run")
    assert (told["num_nodes"], told["world_size"]) == (2, 4)
    assert "none: Gloo" in done.stdout
    assert told["gradient_sync"].startswith("node_shared")


@pytest.mark.slow
def test_sigterm_to_torchrun_saves_a_run_that_evaluates_and_predicts(
    start: Callable, launch: Callable, without_mpi: dict, tmp_path: Path
) -> None:
    rows = "".join(f"{row % 7},{row % 3},{row % 2}\n" for row in range(201))
    (tmp_path / "rows.csv").write_text(f"wind,cloud,label\n{rows}")
    on_two, how = (*TORCHRUN, "--nproc-per-node=2"), {"cwd": tmp_path, "env": without_mpi}
    table = ("data.source=csv", "data.path=rows.csv", "model.kind=mlp", "training.epochs=100000", "run.dir=run")
    running = start(*on_two, *JOB, *table, **how)
    running.wait_until(lambda: "\nstep " in running.stdout(), "a step", SECONDS)
    running.process.terminate()
    running.finish(SECONDS)
    assert summary(tmp_path / "run")["status"] == "preempted"
    for command, out in (("evaluate", "scores.json"), ("predict", "predictions")):
        done = launch(*on_two, "-m", "hpctrain", command, "run", "--data=rows.csv", f"--out={out}", **how)
        assert done.returncode == 0
    assert (tmp_path / "scores.json").exists()
    assert len(parquet.read_table(tmp_path / "predictions")) == 201


@pytest.mark.slow
def test_the_supervisor_restarts_ranks_in_user_namespaces_of_their_own(
    launch: Callable, cluster: dict, without_mpi: dict, repository: Path, tmp_path: Path
) -> None:
    """As in Apptainer, they cannot open each other's files in /proc."""
    loop = str(repository / "tests/support/programs/failing_loop.py")
    supervise = ("hpctrain", "supervise", "--ranks=2", "--launcher=srun --mpi=none", "--enter=unshare -Ur", "--")
    done = launch(*supervise, loop, "kill@5", env=cluster | without_mpi, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    (file,) = tmp_path.glob("**/summary.json")
    told = summary(file.parent)
    assert (told["status"], told["num_nodes"]) == ("completed", 1)
    assert done.stdout.count("none: Gloo") == 2


@pytest.mark.slow
def test_emulated_gpus_get_nccl(launch: Callable, emulated_gpus: dict, tmp_path: Path) -> None:
    (tmp_path / "gpus.py").write_text(ON_GPUS)
    done = launch(*TORCHRUN, "--nproc-per-node=2", "gpus.py", env=emulated_gpus, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    assert [done.stdout.count(f"cuda:{rank} nccl") for rank in (0, 1)] == [1, 1]
