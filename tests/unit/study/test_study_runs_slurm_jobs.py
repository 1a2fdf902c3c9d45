from __future__ import annotations

import json
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from made_runs import plan_of

from hpctrain.errors import EnvironmentProblem, InputError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.slurm import queue
from hpctrain.slurm.queue import JobId, JobState
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site
from hpctrain.study.runs.slurm_jobs import (
    SlurmOptions,
    StudyJob,
    base_batch,
    jobs_of,
    keep_nodes,
    launcher_in_job,
    launcher_of,
    submit,
)


def base(site: Site, largest: int = 8, ranks_per_node: int = 0, job: Any = None, **asked: Any) -> SlurmResources:
    return base_batch(SlurmOptions(site, **asked), job or load_job(), largest, ranks_per_node, "/venv/bin/python")


def jobs(out: Path, site: Site | None = None) -> list[StudyJob]:
    site = site or Site()
    plan = plan_of(out, ranks=(1, 2, 8), ranks_per_node=2)
    return jobs_of(plan, list(plan.runs), base(site, 8, 2, time="10:00"), site, out)


class Slurm:
    """Takes the place of Slurm's commands."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, state: str = "PENDING", cluster: str = "") -> None:
        self.cluster = cluster
        self.options: list[list[str]] = []
        self.scripts: list[str] = []
        self.kept: list[tuple[str, list[str]]] = []
        self.state = state
        monkeypatch.setattr(queue, "submit", self._submit)
        monkeypatch.setattr(queue, "look", self._look)
        monkeypatch.setattr(queue, "hostnames", lambda nodes: ["n1", "n2", "n3", "n4"])
        monkeypatch.setattr(queue, "keep_to", lambda job_id, nodes: self.kept.append((str(job_id), list(nodes))))

    def _submit(self, script: str, options: list[str]) -> JobId:
        self.scripts.append(script)
        self.options.append(options)
        return JobId(str(100 + len(self.scripts)), self.cluster)

    def _look(self, job: JobId) -> JobState | None:
        return JobState(self.state, nodes="n[1-4]") if job.cluster == self.cluster else None


def test_nodes_and_ranks_fill_each_other_in() -> None:
    assert (base(Site(), nodes=4).ranks_per_node, base(Site()).nodes) == (2, 8)
    assert base(Site(), ranks_per_node=4).nodes == 2
    assert base(Site(cores_per_node=16), ranks_per_node=4).cores_per_rank == 4
    on_gpus = base(Site(gpus_per_node=4), job=load_job(None, ["run.device=cuda"]))
    assert (on_gpus.ranks_per_node, on_gpus.nodes, on_gpus.gpus_per_node) == (4, 2, 4)
    with pytest.raises(InputError, match="8 ranks with 2 on each node need 4 nodes, but --nodes is 3"):
        base(Site(), ranks_per_node=2, nodes=3)
    with pytest.raises(SettingsError, match="9 ranks with 2 on each node"):
        base(Site(), largest=9, ranks_per_node=2)


def test_a_job_for_each_number_of_ranks_the_largest_first(tmp_path: Path) -> None:
    found = jobs(tmp_path)
    sizes = [(job.ranks, job.batch.nodes, job.batch.ranks_per_node) for job in found]
    assert sizes == [(8, 4, 2), (2, 1, 2), (1, 1, 1)]
    plan = plan_of(tmp_path)
    with pytest.raises(InputError, match="--time 1:00 is 60 s"):
        jobs_of(plan, list(plan.runs), base(Site(), time="1:00"), Site(), tmp_path)


def test_a_script_can_be_read(tmp_path: Path) -> None:
    site = Site(modules=["mpi/5"], partition="fast", setup=["source venv"])
    text = jobs(Path("out dir"), site)[0].text("afterany:3")
    assert text.splitlines()[:14] == [
        "#!/bin/bash -p",
        "# The runs with 8 ranks of a scaling study. Completed runs are not repeated, so this",
        "# script may be stopped at any time and started again.",
        "#SBATCH --job-name=digits_cnn-8",
        "#SBATCH --partition=fast",
        "#SBATCH --nodes=4",
        "#SBATCH --ntasks-per-node=2",
        "#SBATCH --cpus-per-task=1",
        "#SBATCH --time=10:00",
        "#SBATCH --dependency=afterany:3",
        '#SBATCH --output="out dir/logs/slurm-8-%j.log"',
        "#SBATCH --signal=B:USR1@120",
        "#SBATCH --requeue",
        "#SBATCH --open-mode=append",
    ]
    assert "\nmodule load mpi/5\nsource venv\n" in text
    assert text.endswith("\nexec python -m hpctrain.study continue 'out dir' --ranks 8\n")


@pytest.mark.parametrize(("last_line", "code"), [("true", 0), ("source missing", 1)])
def test_the_runs_get_the_variables_of_a_setup_that_has_succeeded(tmp_path, last_line, code):
    (tmp_path / "host").write_text('#!/bin/sh\necho "$image" >started; ls data\n')
    (tmp_path / "host").chmod(0o755)
    site = Site(setup=["set -eu; image=a.sif; touch data; trap 'rm data' EXIT", last_line], enter="run $image")
    job = jobs(tmp_path, site)[0]
    text = replace(job, batch=replace(job.batch, host_python="./host")).text()
    done = subprocess.run(["bash", "-c", text], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == code, done.stderr
    assert [path.read_text() for path in tmp_path.glob("started")] == ([] if code else ["a.sif\n"])
    assert not (tmp_path / "data").exists()


def test_the_launcher_is_that_of_the_site() -> None:
    batch = base(Site())
    assert launcher_of(batch, Site()) == 'mpirun -n "${SLURM_NTASKS:-$SLURM_JOB_NUM_NODES}"'
    assert launcher_of(batch, Site(launcher="srun-pmix")).startswith("srun --mpi=pmix --wait=30 ")


def test_jobs_wait_for_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slurm, said = Slurm(monkeypatch), []
    submit(jobs(tmp_path), tmp_path, said.append)
    assert ["--dependency=afterany:" in script for script in slurm.scripts] == [False, True, True]
    assert "--dependency=afterany:102\n" in slurm.scripts[2]
    assert said[0] == "submitted as job 101: 8 ranks on 4 nodes"
    assert said[2] == "submitted as job 103: 1 rank on 1 node"
    with pytest.raises(InputError, match="in the queue already: 101, 102, 103"):
        submit(jobs(tmp_path), tmp_path, said.append)
    slurm.state = "COMPLETED"
    submit(jobs(tmp_path), tmp_path, said.append)
    assert [job["job"] for job in json.loads((tmp_path / "slurm.json").read_text())] == ["104", "105", "106"]


def test_those_that_wait_are_told_the_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slurm = Slurm(monkeypatch)
    submit(jobs(tmp_path), tmp_path, lambda text: None)
    keep_nodes(tmp_path, "101", lambda text: None)
    assert slurm.kept == [("102", ["n1"]), ("103", ["n1"])]
    keep_nodes(tmp_path, "103", lambda text: None)
    keep_nodes(tmp_path, "99", lambda text: None)  # of nobody here
    assert len(slurm.kept) == 2


def test_all_jobs_are_on_the_cluster_that_took_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slurm = Slurm(monkeypatch, cluster="far")
    chain = jobs(tmp_path, Site(options=["--clusters=near,far"]))
    submit(chain, tmp_path, lambda text: None)
    assert [options[-2:] == ["-M", "far"] for options in slurm.options] == [False, True, True]
    assert "--dependency=afterany:101" in slurm.options[1]
    keep_nodes(tmp_path, "102", lambda text: None)
    assert slurm.kept == [("103 on cluster far", ["n1"])]
    with pytest.raises(InputError, match="in the queue already: 101 on cluster far, 102"):
        submit(chain, tmp_path, lambda text: None)


def test_a_record_without_clusters_means_the_default_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Slurm(monkeypatch)
    (tmp_path / "slurm.json").write_text('[{"job": "7", "nodes": "4"}]')
    with pytest.raises(InputError, match=r"in the queue already: 7$"):
        submit(jobs(tmp_path), tmp_path, lambda text: None)


def test_where_slurm_does_not_let_them_they_run_anywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Slurm(monkeypatch)
    submit(jobs(tmp_path), tmp_path, lambda text: None)

    def refuse(job_id: str, nodes: object) -> None:
        raise EnvironmentProblem("Access denied")

    monkeypatch.setattr(queue, "keep_to", refuse)
    said: list[str] = []
    keep_nodes(tmp_path, "101", said.append)
    assert said == ["the jobs that follow may run on other nodes: Access denied"]


def test_a_job_without_mpirun_starts_its_ranks_with_srun(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    default = launcher_of(SlurmResources(name="a", cores_per_rank=4), Site())
    assert launcher_in_job(default).startswith("srun ")
    assert launcher_in_job("mpirun -n {ranks}") == "mpirun -n {ranks}"
    (tmp_path / "mpirun").touch(0o755)
    assert launcher_in_job(default) == default
