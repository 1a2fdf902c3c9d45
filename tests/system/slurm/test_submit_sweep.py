"""A sweep as one job of a real Slurm."""

import csv
import json
import os
import sys
from pathlib import Path

import pytest
from support.followed_jobs import requeued

pytestmark = pytest.mark.slow
SECONDS = 300.0  # on a very busy machine
SUBMIT = (sys.executable, "-m", "hpctrain.submit", "--time=10", "--follow", "--ranks-per-run=2", "--out=out")
SCRIPT = Path(__file__).parents[2] / "support/programs/swept.py"
APART = "export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,vader,tcp"  # the hosts are namespaces of one machine


def column(folder, name):
    return [row[name] for row in csv.DictReader((folder / "out/results.csv").read_text().splitlines())]


def test_a_job_is_swept_on_one_node(launch, cluster, repository, tmp_path):
    job = (str(repository / "jobs/digits_mlp.toml"), "model.engine=numpy", "training.epochs=1", "run.curves=false")
    how = {"env": {**cluster, "PYTHONPATH": str(repository)}, "cwd": tmp_path, "timeout": SECONDS}
    assert launch(*SUBMIT, *job, "--ranks-per-node=4", "--over=model.hidden=[8],[8,4]", **how).returncode == 0
    assert column(tmp_path, "model.hidden") == ["[8]", "[8, 4]"]
    assert column(tmp_path, "status") == ["completed"] * 2


@pytest.mark.usefixtures("hosts")
@pytest.mark.parametrize(("launcher", "nodes"), [("mpirun", 4), ("srun-pmix", 1)])
def test_after_a_requeue_only_unfinished_runs_go_on(
    start_cluster, start, launch, repository, tmp_path, launcher, nodes
):
    (tmp_path / "site.toml").write_text(f'launcher = "{launcher}"\nsetup = ["{APART}"]\n')
    size = (f"--nodes={nodes}", f"--ranks-per-node={4 // nodes}", "--cores-per-rank=1", "--site=site.toml")
    over = "--over=rate=1+pause=0,2+pause=1,4+pause=1,5+pause=0"
    with start_cluster(nodes if nodes > 1 else 0) as folder:
        how = {"env": {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)}, "cwd": tmp_path}
        followed = start(*SUBMIT, *size, over, "--", str(SCRIPT), "--rate={rate}", "--pause={pause}", **how)
        followed.wait_until(lambda: len([*tmp_path.glob("out/runs/*/paused-*")]) == 4, "two paused runs", SECONDS)
        places = []
        for run in ("002", "003"):
            ranks = [json.loads(path.read_text()) for path in tmp_path.glob(f"out/runs/{run}-*/starts-*")]
            places.append({(host, core) for host, cores, _ in ranks for core in cores})
        assert places[0].isdisjoint(places[1]) or len(os.sched_getaffinity(0)) == 1
        assert len({host for host, _ in places[0] | places[1]}) == nodes
        job_id = json.loads((tmp_path / "out/.lock").read_text())["slurm_job"]
        with requeued(followed, job_id, launch, **how):
            assert column(tmp_path, "status") == ["completed", "unfinished", "unfinished", "waiting"]
        assert followed.finish(SECONDS).returncode == 0
    assert [*map(float, column(tmp_path, "total"))] == pytest.approx([20, 10, 5, 4])
    assert [path.read_text().count("\n") for path in sorted(tmp_path.glob("out/runs/*/starts-0"))] == [1, 2, 2, 1]


@pytest.mark.usefixtures("hosts")
@pytest.mark.parametrize("launcher", ["mpirun", "srun"])
def test_the_run_of_a_lost_node_resumes_on_another(start_cluster, start, launch, repository, tmp_path, launcher):
    (tmp_path / "site.toml").write_text(f'launcher = "{launcher}"\nsetup = ["{APART}"]\n')
    size = ("--nodes=2", "--ranks-per-run=1", "--site=site.toml", "--option=--no-kill", "--over=rate=1,2,4")
    with start_cluster(2) as folder:
        how = {"env": {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)}, "cwd": tmp_path}
        followed = start(*SUBMIT, *size, "--", str(SCRIPT), "--rate={rate}", "--pause-on=node2", **how)
        followed.wait_until(lambda: any(tmp_path.glob("out/runs/*/paused-*")), "a paused run", SECONDS)
        launch(str(repository / "slurm/test_cluster/host.sh"), str(folder), "off", "node2")
        done = followed.finish(SECONDS)
    assert done.returncode == 0
    assert "lost node2" in done.stdout
    assert "failed" not in done.stdout.partition("submitted as job")[2]
    assert [*map(float, column(tmp_path, "total"))] == pytest.approx([10, 5, 2.5])
