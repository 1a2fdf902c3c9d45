"""A user's script as a job of a real Slurm."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from support.followed_jobs import requeued
from support.launches import Finished, Launched
from support.run_files import summary

SECONDS = 300.0  # on a very busy machine
RAIN = Path(__file__).parents[2] / "support" / "programs" / "rain.py"
TEXTS = [":", "--mca", "btl", "none", "", '"a\'b" $HOME', "run.dir=x", "%a"]
WEIGHT = sum(3e-4 * step * (1 - 3e-4) ** (19 - step) for step in range(20))
# Hosts that are namespaces of one machine must not find out that they share its memory and cores.
APART = (
    "export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,vader,tcp",
    "export PRTE_MCA_hwloc_default_binding_policy=none OMPI_MCA_hwloc_base_binding_policy=none",
)


@pytest.mark.slow
def test_a_script_runs_from_a_snapshot(
    launch: Callable[..., Finished], cluster: dict[str, str], repository: Path, tmp_path: Path
) -> None:
    (tmp_path / "src").mkdir()
    shutil.copy(RAIN, tmp_path / "src")
    options = ("--ranks-per-node", "2", "--time", "10", "--follow", "--snapshot", "run.log_every=7")
    command = (sys.executable, "-m", "hpctrain.submit", *options, "--", "src/rain.py", "--lr", "3e-4", *TEXTS)
    done = launch(*command, env={**cluster, "PYTHONPATH": str(repository)}, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    (run_dir,) = tmp_path.glob("runs/rain/slurm-*[0-9]")
    assert json.loads((run_dir / "arguments.json").read_text()) == TEXTS
    assert json.loads((run_dir / "job.json").read_text())["origin"]["script"][0] == f"{tmp_path}/src/rain.py"
    assert summary(run_dir)["final"]["weight"] == pytest.approx(WEIGHT)
    assert "step 14/20" in done.stdout
    assert not (tmp_path / "own").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("hosts")
def test_a_script_on_four_nodes_is_preempted_requeued_and_finishes(
    start_cluster: Callable[..., AbstractContextManager[Path]],
    start: Callable[..., Launched],
    launch: Callable[..., Finished],
    repository: Path,
    tmp_path: Path,
) -> None:
    (tmp_path / "site.toml").write_text(f'launcher = "srun-pmix"\nsetup = {json.dumps(APART)}\n')
    options = ("--nodes", "4", "--site", "site.toml", "--time", "10", "--follow", "run.threads=1")
    with start_cluster(4) as folder:
        how = {"env": {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)}, "cwd": tmp_path}
        command = ("-m", "hpctrain.submit", *options, "--", str(RAIN), "--lr", "3e-4", "--pause")
        followed = start(sys.executable, *command, **how)
        followed.wait_until(lambda: len([*tmp_path.glob("runs/rain/*/paused-*")]) == 4, "step 5", SECONDS)
        (run_dir,) = tmp_path.glob("runs/rain/slurm-*[0-9]")
        job_id = run_dir.name.removeprefix("slurm-")
        with requeued(followed, job_id, launch, **how):
            assert (summary(run_dir)["status"], summary(run_dir)["steps"]) == ("preempted", 5)
        done = followed.finish(SECONDS)
    assert done.returncode == 0
    assert "continues      after step 5" in done.stdout
    assert (summary(run_dir)["status"], summary(run_dir)["num_nodes"]) == ("completed", 4)
    assert summary(run_dir)["final"]["weight"] == pytest.approx(WEIGHT)


@pytest.mark.slow
def test_an_encrypted_job_leaves_its_key_in_no_script_or_log(launch, cluster, repository, tmp_path):
    secret = "5ec2e7" * 10 + "0000"
    options = ("--ranks-per-node", "2", "--time", "10", "--follow", "checkpoint.encryption=true")
    env = {**cluster, "PYTHONPATH": str(repository), "HPCTRAIN_KEY": secret}
    command = (sys.executable, "-m", "hpctrain.submit", *options, "--", str(RAIN), "--lr", "3e-4")
    done = launch(*command, env=env, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 0
    assert next(tmp_path.rglob("state.json")).read_bytes().startswith(b"hpctrain encrypted")
    assert secret not in done.stdout + done.stderr
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and secret.encode() in path.read_bytes()]


@pytest.mark.slow
def test_a_plain_loop_goes_on_to_its_save_and_is_requeued(start, launch, cluster, repository, tmp_path):
    how = {"env": {**cluster, "PYTHONPATH": str(repository)}, "cwd": tmp_path}
    options = ("--ranks-per-node", "2", "--time", "10", "--follow", "run.dir=run")
    script = (str(RAIN.with_name("own_saves.py")), "--steps=150", "--checkpoint-every=100", "--seconds=0.1")
    command = ("-m", "hpctrain.submit", *options, "--", *script, "--resume-from={newest:out/step_*}")
    followed = start(sys.executable, *command, **how)
    followed.wait_until((tmp_path / "steps.txt").exists, "a step", SECONDS)
    (log,) = tmp_path.glob("runs/own_saves/slurm-*.log")
    with requeued(followed, log.stem.removeprefix("slurm-"), launch, **how):
        assert summary(tmp_path / "run")["status"] == "preempted"
    done = followed.finish(SECONDS)
    assert done.returncode == 0
    assert "goes on until its next save, for at most" in done.stdout
    assert "{newest:out/step_*} is out/step_100" in done.stdout
    assert "ends with 150" in done.stdout


@pytest.mark.slow
def test_a_ddp_script_with_workers_passes_two_time_limits(start, launch, cluster, repository, tmp_path):
    script = (str(RAIN.with_name("ddp_with_workers.py")), "--resume={newest:out/epoch_*.pt}")
    calm, limited = tmp_path / "calm", tmp_path / "limited"
    for folder in (calm, limited):
        folder.mkdir()
    how = {"env": {**cluster, "PYTHONPATH": str(repository)}, "cwd": limited}
    options = ("--ranks-per-node", "2", "--time", "20", "--follow", "run.dir=run")
    followed = start(sys.executable, "-m", "hpctrain.submit", *options, "--", *script, "--pause", **how)
    for epoch in (1, 2):  # in the middle of each comes the signal that Slurm sends before a time limit
        followed.wait_until((limited / f"paused-{epoch}").exists, f"epoch {epoch}", SECONDS)
        (log,) = limited.glob("runs/ddp_with_workers/slurm-*.log")
        assert launch("scancel", "--signal=USR1", "--batch", log.stem.removeprefix("slurm-"), **how).returncode == 0
        followed.wait_until(lambda: followed.stdout().count("until its next save") == epoch, "the request", SECONDS)  # noqa: B023
        (limited / f"go-{epoch}").touch()
    done = followed.finish(2 * SECONDS)
    assert done.returncode == 0
    assert "Traceback" not in done.stdout
    assert re.findall(r"is out/epoch_(\d)", done.stdout) == ["1", "2"]  # no epoch is repeated

    undisturbed = launch("hpctrain", "supervise", "--ranks", "2", "--", *script, cwd=calm, timeout=SECONDS)
    (weights,) = re.findall(r"weights \[.*", undisturbed.stdout)
    assert weights in done.stdout
