"""The supervisor on one node: a run survives its failures with the same result, and nothing is left."""

import json
import os
import signal
from pathlib import Path

import pytest
from support.waiting import wait_for

from hpctrain.comm.local.exit_status import has_ended
from hpctrain.slurm.later_edits import write_record
from hpctrain.supervise.sweep import memory_of

LOOP = str(Path(__file__).parents[2] / "support" / "programs" / "failing_loop.py")
SUPERVISE = ("python", "-m", "hpctrain.supervise", "--ranks", "2")
TOTAL = 2 * sum(range(20))
each_launcher = pytest.mark.parametrize("launcher", ["local", pytest.param("mpirun", marks=pytest.mark.slow)])


def summary(folder):
    (path,) = folder.glob("runs/loop/[0-9]*/summary.json")
    return json.loads(path.read_text())


def leftovers(folder):
    """Ranks that live, and folders of their supervisor."""
    ranks = {int(path.name.partition("-")[2]): path.read_text().partition("/")[0] for path in folder.glob("launch-*")}
    assert ranks
    folders = [*folder.rglob(".supervisor-*"), *filter(Path.exists, map(memory_of, ranks.values()))]
    return [pid for pid in ranks if not has_ended(pid)] + folders


@pytest.mark.parametrize("launcher", ["mpirun", pytest.param("local", marks=pytest.mark.slow)])
def test_a_script_survives_each_kind_of_failure(launch, tmp_path, launcher):
    faults = ("kill@2", "crash@6", "launcher@10", "hang@14")
    done = launch(
        *SUPERVISE, "--launcher", launcher, "comm.stall_seconds=5", "--", LOOP, *faults, cwd=tmp_path, timeout=200
    )
    assert done.returncode == 0, done.stderr
    result = summary(tmp_path)
    assert (result["status"], result["steps"], result["final"]["total"], result["restarts"]) == (
        "completed",
        20,
        TOTAL,
        4,
    )
    assert "RuntimeError: a bit has flipped" in result["restart_causes"][1]
    assert result["restart_causes"][3].startswith("stall: rank 0 has waited")
    assert result["lost_steps"] <= 8
    assert 0 < result["goodput"] < 1
    assert not leftovers(tmp_path)


def test_a_restart_names_edits_since_the_submission(launch, tmp_path):
    (tmp_path / "layers.py").write_text("WIDTH = 8")
    write_record(tmp_path / "record", [tmp_path / "layers.py"], ())
    (tmp_path / "layers.py").write_text("WIDTH = 80")
    done = launch(
        "env", "HPCTRAIN_SUBMITTED_FILES=record", *SUPERVISE, "--", LOOP, "crash@6", cwd=tmp_path, timeout=200
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("since the submission: layers.py. ") == 1


@each_launcher
def test_bad_input_is_not_retried(launch, tmp_path, launcher):
    done = launch(*SUPERVISE, "--launcher", launcher, "--", LOOP, "input@5", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stderr.count("sample 7 is no image") == 1
    assert len([*tmp_path.glob("launch-*")]) == 2


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("options", "fault", "restarts", "why"),
    [((), "kill@0!", 2, "after 3 starts without progress"), (("--restarts", "1"), "kill@9!", 1, "--restarts is 1")],
)
def test_it_gives_up(launch, tmp_path, options, fault, restarts, why):
    done = launch(*SUPERVISE, *options, "--", LOOP, fault, cwd=tmp_path)
    assert done.returncode == 1
    assert why in done.stderr.splitlines()[-1]
    assert (summary(tmp_path)["status"], summary(tmp_path)["restarts"]) == ("failed", restarts)


@each_launcher
def test_a_stop_request_is_passed_on_and_the_same_command_continues(start, launch, tmp_path, launcher):
    command = (*SUPERVISE, "--launcher", launcher, "run.dir=runs/loop/1", "--", LOOP, "kill@5", "pause@9")
    job = start(*command, cwd=tmp_path)
    job.wait_until((tmp_path / "pause@9").exists, "the pause", 100)
    os.kill(job.process.pid, signal.SIGTERM)
    assert job.finish(60).returncode == 75
    assert (summary(tmp_path)["status"], summary(tmp_path)["steps"]) == ("preempted", 10)
    assert launch(*command, cwd=tmp_path).returncode == 0
    assert (summary(tmp_path)["final"]["total"], summary(tmp_path)["restarts"]) == (TOTAL, 1)


@each_launcher
def test_nothing_is_left_if_the_supervisor_is_killed(start, tmp_path, launcher):
    job = start(*SUPERVISE, "--launcher", launcher, "--", LOOP, "hang@9", cwd=tmp_path)
    job.wait_until((tmp_path / "hang@9").exists, "the hang", 60)
    assert leftovers(tmp_path)
    os.kill(job.process.pid, signal.SIGKILL)
    wait_for(lambda: not leftovers(tmp_path))


@each_launcher
@pytest.mark.slow
def test_a_standby_launch_takes_over(launch, tmp_path, launcher):
    done = launch(*SUPERVISE, "--launcher", launcher, "--", LOOP, "standby@9", "standby@14", cwd=tmp_path, timeout=200)
    assert done.returncode == 0, done.stderr
    assert summary(tmp_path)["final"]["total"] == TOTAL
    assert sum("supervise.standby" in path.read_text() for path in tmp_path.glob("launch-*")) == 4
    assert not leftovers(tmp_path)


@pytest.mark.slow
def test_forked_ranks_continue_a_loop_with_workers_and_a_fit(launch, tmp_path):
    command = (*SUPERVISE, "--", str(Path(LOOP).with_name("killed_torch_runs.py")))
    (tmp_path / "calm").mkdir()
    done = launch(*command, "spawn", "kill", cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stderr
    calm = launch(*command, "fork", cwd=tmp_path / "calm", timeout=400)
    assert done.stdout.splitlines()[-2:] == ["restarts 1 1", calm.stdout.splitlines()[-1]]
    assert done.stdout.count("continues from the snapshot") == 2
    semaphores = (tmp_path / "killed in the loop").read_text().split()
    assert semaphores
    assert not [*filter(os.path.exists, semaphores), *tmp_path.rglob(".supervised")]


@pytest.mark.slow
@pytest.mark.parametrize("mpi", ["openmpi", "mpich"])
def test_no_shared_memory_of_mpi_outlives_a_killed_launcher(launch, tmp_path, mpich_venv, mpi):
    how = {"venv": mpich_venv} if mpi == "mpich" else {}
    options = ("--launcher", "mpirun", "comm.stall_seconds=5")  # MPICH's does not notice that its proxy is gone
    done = launch(*SUPERVISE, *options, "--", LOOP, "kill@5", "launcher@9", cwd=tmp_path, **how)
    assert (done.returncode, summary(tmp_path)["final"]["total"]) == (0, TOTAL), done.stderr
    words = {word for maps in tmp_path.glob("maps-*") for word in maps.read_text().split()}
    mapped = [Path(word) for word in words if word.startswith("/dev/shm/")]
    assert mapped
    assert not [path for path in mapped if path.exists()]
