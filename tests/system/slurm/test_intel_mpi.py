"""A submitted job under Intel MPI, whose mpirun passes no signal on."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from support.queued_jobs import Cluster, Job, tell

SETTINGS = (
    *("model.engine=numpy", "run.threads=1", "run.curves=false"),
    *("training.max_steps=20", "checkpoint.every_steps=10"),
)
SECONDS = 400.0


@pytest.mark.slow
@pytest.mark.usefixtures("hosts")
def test_a_job_saves_at_its_time_limit_and_goes_on(
    intel_venv: Path, start_cluster: Callable, environment: Callable, repository: Path, tmp_path: Path
) -> None:
    setup = [
        f"export PYTHONPATH={repository / 'tests/support/bad_moments'}",
        "export BAD_MOMENTS=0:step-00000010",  # the first start waits there, until its ranks hear of the limit
        "export FI_PROVIDER=tcp",
        "export I_MPI_HYDRA_IFACE=eth0",  # the names of these hosts have no addresses
    ]
    (tmp_path / "site.toml").write_text(f'launcher = "mpirun"\ninterface = "eth0"\nsetup = {json.dumps(setup)}\n')
    with start_cluster(2) as folder:
        env = environment(intel_venv, {"SLURM_CONF": f"{folder}/slurm.conf"})
        cluster = Cluster(folder, repository / "slurm/test_cluster", env, tmp_path)
        options = "--site=site.toml", "--nodes=2", "--ranks-per-node=1", "--time=2", "--warn-seconds=60"
        cluster.ask("python", "-m", "hpctrain.submit", *options, *SETTINGS, "run.dir=run")
        job = Job(cluster, cluster.ask("squeue", "--noheader", "--format=%i"), tmp_path / "run")
        tell(cluster, {}, [job], SECONDS)
        log = next(tmp_path.rglob("slurm-*.log")).read_text(errors="replace")
        assert (job.now["JobState"], job.num_restarts) == ("COMPLETED", 1), log
    assert re.findall(r"continues +after step (\d+)", log) == ["11"]
    assert [job.summary[key] for key in ("status", "steps", "num_nodes")] == ["completed", 20, 2]
    assert json.loads((job.run_dir / "environment.json").read_text())["mpi"].startswith("Intel")
