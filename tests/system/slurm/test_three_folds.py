"""A script with three runs and a backup goes through a preemption, the loss of its first node, and a purge."""

from __future__ import annotations

import json
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from support.queued_jobs import APART, Cluster, Job, Story, tell

SECONDS = 600.0  # on a very busy machine
FOLDS = Path(__file__).parents[2] / "support" / "programs" / "folds.py"


def submit(cluster: Cluster, home: Path) -> Job:
    home.mkdir(exist_ok=True)
    profile = f'launcher = "srun-pmix"\ninterface = "eth0"\nscratch = "{home}/scratch"\nsetup = {json.dumps(APART)}\n'
    (home / "site.toml").write_text(profile)
    options = ("--site=site.toml", "--nodes=2", "--time=30", "run.threads=1", f"checkpoint.backup={home}/backup")
    said = replace(cluster, work=home).ask(sys.executable, "-m", "hpctrain.submit", *options, "--", str(FOLDS))
    (number,) = re.findall(r"submitted as job (\d+)", said)
    return Job(cluster, number, home / f"scratch/runs/folds/slurm-{number}")


def has_unfinished_fold(backup: Path) -> bool:
    indexes = [path.read_text() for path in backup.glob("*/*/index.json")]
    return any("step-00000010" in index and "step-00000020" not in index for index in indexes)


def has_bad_luck(job: Job, home: Path) -> Story:
    cluster = job.cluster
    yield (home / "waits-1").exists
    cluster.ask("sbatch", "--partition=high", "--nodes=3", "--exclusive", "--wrap", "sleep 1")
    yield job.has_queued_up_again(1)
    (home / "hold-1").unlink()

    yield (home / "waits-2").exists
    yield lambda: has_unfinished_fold(home / "backup")
    cluster.ask("scontrol", "update", "PartitionName=main", "State=DOWN")  # so that it waits in the queue
    cluster.switch_off(job.now["BatchHost"])
    yield lambda: (job.num_restarts, job.now["JobState"]) == (2, "PENDING")
    (home / "hold-2").unlink()

    shutil.rmtree(home / "scratch")
    for path in (*home.glob("model-*.npy"), home / "steps.txt"):
        path.unlink()
    cluster.ask("scontrol", "update", "PartitionName=main", "State=UP")


@pytest.mark.slow
@pytest.mark.usefixtures("hosts")
def test_three_folds_end_with_the_models_of_an_undisturbed_run(start_cluster, environment, repository, tmp_path):
    calm, home = tmp_path / "calm", tmp_path / "home"
    home.mkdir()
    for fold in (1, 2):
        (home / f"hold-{fold}").touch()
    with start_cluster(3) as folder:
        env = environment(Path(sys.prefix), {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)})
        cluster = Cluster(folder, repository / "slurm" / "test_cluster", env, tmp_path)
        tell(cluster, {}, [submit(cluster, calm)], SECONDS)
        job = submit(cluster, home)
        tell(cluster, {has_bad_luck(job, home): [job]}, [job], SECONDS)
        assert (job.failure, job.now["JobState"], job.num_restarts) == ("", "COMPLETED", 2), job.story
        assert job.continued_after[-1] == 10
    expected = [(calm / f"model-{fold}.npy").read_bytes() for fold in range(3)]
    assert len(set(expected)) == 3
    assert [(home / f"model-{fold}.npy").read_bytes() for fold in range(3)] == expected
    # Training all over again would give the same models.
    assert (home / "steps.txt").read_text().split() == [f"2:{step}" for step in range(10, 20)]
