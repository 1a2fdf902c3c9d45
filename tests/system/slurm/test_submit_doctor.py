"""`submit --doctor` on a real Slurm."""

import json
import signal
import sys

import pytest
from support.queued_jobs import APART

SECONDS = 300.0  # on a very busy machine
STAGES = ["python", "files", "ranks", "nodes", "gpus", "transport", "locks", "steps", "stop signal", "save", "requeue"]
DOCTOR = (sys.executable, "-m", "hpctrain", "submit", "--doctor", "--site", "site.toml")

pytestmark = pytest.mark.slow


@pytest.fixture
def here(cluster, repository, tmp_path):
    return {"env": {**cluster, "PYTHONPATH": str(repository), "COLUMNS": "120"}, "cwd": tmp_path}


def write_site(folder, **keys):
    (folder / "site.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))


def table(done):
    return " ".join(done.stdout.split())


@pytest.mark.usefixtures("hosts")
def test_a_good_profile_on_two_nodes(start_cluster, launch, repository, tmp_path):
    write_site(tmp_path, launcher="srun-pmix", setup=APART)
    with start_cluster(2) as folder:
        env = {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)}
        done = launch(*DOCTOR, "--nodes", "2", env=env, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    assert [stage for stage in STAGES if f"ok {stage} " not in table(done)] == []
    assert "ok nodes node1, node2 " in table(done)
    assert "GB/s between nodes" in table(done)
    assert "resumed after step 3" in table(done)
    assert [path.suffix for path in (tmp_path / "runs/doctor").iterdir()] == [".log"]


def test_a_refused_requeue_names_the_chain(launch, here, tmp_path):
    write_site(tmp_path, launcher="srun", options=["--no-requeue"])
    done = launch(*DOCTOR, **here, timeout=SECONDS)
    assert done.returncode == 2
    assert "ok save " in table(done)
    assert "problem requeue Slurm has refused it. Use --chain N" in table(done)


def test_a_chain_whose_report_is_read_after_ctrl_c(start, launch, here, tmp_path):
    write_site(tmp_path, launcher="srun", options=["--no-requeue"])
    waiting = start(*DOCTOR, "--chain", "2", **here)
    waiting.wait_until(lambda: "--- running" in waiting.stdout(), "the start", SECONDS)
    waiting.process.send_signal(signal.SIGINT)
    interrupted = waiting.finish(SECONDS)
    assert interrupted.returncode == 1
    later = (sys.executable, "-m", *interrupted.stderr.rpartition("for its report: ")[2].split())
    assert "ask again later" in launch(*later, **here).stderr
    job = int(later[-1].rpartition("-")[2].removesuffix(".log")) + 1
    launch("srun", f"--dependency=afterany:{job}", "true", **here, timeout=SECONDS)
    done = launch(*later, **here)
    assert done.returncode == 0
    assert "ok requeue the next start resumed after step 3" in table(done)


@pytest.mark.parametrize(
    ("keys", "row", "advice"),
    [
        ({"python": "/no/such/python"}, "problem python ", "/no/such/python: not found"),
        ({"enter": "no-such-container run"}, "problem python ", "no-such-container: No such file"),
        ({"partition": "nowhere"}, "problem sbatch ", "Change `partition`"),
    ],
    ids=["python", "enter", "partition"],
)
def test_a_wrong_key_is_named(launch, here, tmp_path, keys, row, advice):
    write_site(tmp_path, **keys)
    done = launch(*DOCTOR, **here, timeout=SECONDS)
    assert done.returncode == 2
    assert row in table(done)
    assert advice in table(done)
    assert " ok " not in table(done)


def test_the_gpus_of_a_profile_are_tried(launch, here, emulated_gpus, tmp_path):
    emulate = f"export PYTHONPATH={emulated_gpus['PYTHONPATH']}:$PYTHONPATH"
    write_site(tmp_path, launcher="srun-pmix", gpus_per_node=2, setup=[emulate], options=["--no-requeue"])
    done = launch(*DOCTOR, **here, timeout=SECONDS)
    assert "ok ranks 2 in one world" in table(done)
    assert "ok gpus each rank has its own" in table(done)
    assert "GPUs by nccl" in table(done)
    assert "ok steps 3 on cuda" in table(done)


def test_a_stop_passes_a_command_that_keeps_signals_from_the_ranks(launch, here, tmp_path):
    write_site(tmp_path, launcher="mpirun", enter="sh deaf.sh", options=["--no-requeue"])
    (tmp_path / "deaf.sh").write_text('trap "" USR1; setsid --fork --wait "$@"')
    done = launch(*DOCTOR, **here, timeout=SECONDS)
    assert "ok stop signal " in table(done)
    assert "ok save " in table(done)
