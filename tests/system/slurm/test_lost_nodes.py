"""Submitted jobs on a real Slurm that lose any of their nodes, reach their time limit in a save, or are cancelled.

As in test_preemption.py, all run side by side, and each test then judges one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.queued_jobs import APART, Cluster, Job, Story, tell

pytestmark = pytest.mark.slow

SECONDS = 900.0  # for all jobs together on a very busy machine
NUM_HOSTS = 17
SETTINGS = (
    *("model.engine=numpy", "run.threads=1", "run.curves=false"),
    *("training.max_steps=20", "checkpoint.every_steps=5"),
)
STEP_10, STEP_15 = "0:step-00000010", "0:step-00000015"


def lose_hosts(jobs: list[Job], hosts: dict[str, str]) -> Story:
    """One at each moment."""
    for moment, host in hosts.items():
        for job in jobs:
            yield job.waits_at(moment)
        jobs[0].cluster.switch_off(host)
        for job in jobs:
            job.let_go(moment)


def first_node_is_set_down(job: Job) -> Story:
    """As by a health check, while it still answers."""
    yield job.waits_at(STEP_10)
    for state in ("DRAIN", "DOWN"):  # this cluster would at once take back a node that is only DOWN
        job.cluster.ask("scontrol", "update", f"NodeName={job.now['BatchHost']}", f"State={state}", "Reason=test")


def time_is_up(job: Job, moments: list[str]) -> Story:
    for start, moment in enumerate(moments):
        yield job.waits_at(moment)
        job.cluster.ask("scontrol", "update", f"JobId={job.number}", "EndTime=now+2")
        yield lambda start=start: job.num_restarts > start or job.is_over
        yield lambda: job.now["JobState"] != "COMPLETING"
        if not job.is_over:
            job.cluster.ask("scontrol", "update", f"JobId={job.number}", "TimeLimit=30")


def are_cancelled(jobs: list[Job]) -> Story:
    """While they save for a stop, which would have requeued them."""
    for job in jobs:
        yield job.waits_at(STEP_10)
    for host in ("node16", "node17"):
        assert len([*jobs[0].cluster.folder.glob(f"shm/{host}/hpctrain-supervisor-*")]) == len(jobs)
    for job in jobs:
        job.ask_to_stop()
        job.cluster.ask("scancel", job.number)


@pytest.fixture(scope="module")
def jobs(hosts, start_cluster, environment, repository, tmp_path_factory) -> Iterator[dict[str, Job]]:
    """All jobs by name, when all are over."""
    work = tmp_path_factory.mktemp("jobs")
    setup = json.dumps([*APART, f"export PYTHONPATH={repository / 'tests/support/bad_moments'}:{repository}"])
    for launcher in ("mpirun", "srun-pmix"):
        (work / f"{launcher}.toml").write_text(f'launcher = "{launcher}"\ninterface = "eth0"\nsetup = {setup}\n')
    with start_cluster(NUM_HOSTS) as folder:
        env = environment(Path(sys.prefix), {"SLURM_CONF": f"{folder}/slurm.conf", "PYTHONPATH": str(repository)})
        cluster = Cluster(folder, repository / "slurm" / "test_cluster", env, work)
        jobs: dict[str, Job] = {}

        def submit(name: str, hosts: range, options: str = "", moments: tuple[str, ...] = (STEP_10,)) -> Job:
            words = ("--dry-run", "--site=mpirun", "--nodes=2", "--time=30", *options.split(), *SETTINGS)
            (work / f"{name}.sbatch").write_text(cluster.ask(sys.executable, "-m", "hpctrain.submit", *words))
            others = ",".join(f"node{number}" for number in range(1, NUM_HOSTS + 1) if number not in hosts)
            command = ("sbatch", "--parsable", f"--exclude={others}", f"--output={name}.log", f"{name}.sbatch")
            number = cluster.ask(*command, f"run.dir={name}", BAD_MOMENTS=" ".join(moments), BAD_MOMENTS_DEAF="1")
            jobs[name] = Job(cluster, number, work / name)
            return jobs[name]

        srun, both = "--site=srun-pmix", (STEP_10, STEP_15)
        always = [f"{start}:step-00000010" for start in range(3)]
        submit("whole", range(2, 5), moments=())
        first = [
            submit("first", range(1, 5)),
            submit("first-with-spare", range(1, 5), f"--spare-nodes=1 {srun}"),
            submit("first-needs-all", range(1, 5), "--min-ranks=2"),
            submit("first-no-requeue", range(1, 5), "--option=--no-requeue"),
        ]
        two = [
            submit("two-spares", range(7, 11), "--spare-nodes=2", both),
            submit("shrinks-twice", range(7, 10), f"--nodes=3 {srun}", both),
        ]
        in_turn = submit("second-then-first", range(11, 16), "--spare-nodes=1", both)
        down = submit("down", range(5, 8))
        late = submit("late", range(2, 5), srun)
        always_late = submit("always-late", range(2, 5), "--nodes=1", tuple(always))
        cancelled = [submit("cancelled", range(16, 18)), submit("cancelled-srun", range(16, 18), srun)]
        stories = {
            lose_hosts(first, {STEP_10: "node1"}): first,
            lose_hosts(two, {STEP_10: "node8", STEP_15: "node9"}): two,
            lose_hosts([in_turn], {STEP_10: "node12", STEP_15: "node11"}): [in_turn],
            first_node_is_set_down(down): [down],
            time_is_up(late, [STEP_10]): [late],
            time_is_up(always_late, always): [always_late],
            are_cancelled(cancelled): cancelled,
        }
        tell(cluster, stories, list(jobs.values()), SECONDS)
        yield jobs


def assert_ended(job: Job, state: str, num_requeues: int) -> None:
    assert (job.failure, job.now["JobState"], job.num_restarts) == ("", state, num_requeues), job.story


@pytest.mark.parametrize("name", ["first", "first-with-spare", "first-needs-all", "second-then-first", "down", "late"])
def test_a_job_is_requeued_and_ends_as_an_undisturbed_one(jobs: dict[str, Job], name: str) -> None:
    assert_ended(jobs[name], "COMPLETED", 1)
    assert jobs[name].continued_after
    assert jobs[name].summary["weights_sha256"] == jobs["whole"].summary["weights_sha256"]


def test_a_job_that_must_not_be_requeued_gives_its_other_nodes_back(jobs: dict[str, Job]) -> None:
    assert_ended(jobs["first-no-requeue"], "CANCELLED", 0)


@pytest.mark.parametrize(("name", "ranks"), [("two-spares", 2), ("shrinks-twice", 1)])
def test_a_job_outlives_two_losses_in_a_row(jobs: dict[str, Job], name: str, ranks: int) -> None:
    assert_ended(jobs[name], "COMPLETED", 0)
    summary = jobs[name].summary
    assert (summary["steps"], summary["world_size"]) == (20, ranks)
    assert {"lost node node8", "lost node node9"} <= set(summary["restart_causes"])


def test_a_job_that_never_saves_in_time_is_not_requeued_forever(jobs: dict[str, Job]) -> None:
    assert_ended(jobs["always-late"], "TIMEOUT", 2)
    assert "has saved no new checkpoint" in jobs["always-late"].log


@pytest.mark.parametrize("name", ["cancelled", "cancelled-srun"])
def test_a_cancelled_job_is_over_and_leaves_nothing_in_memory(jobs: dict[str, Job], name: str) -> None:
    assert_ended(jobs[name], "CANCELLED", 0)
    assert [*jobs[name].cluster.folder.glob("shm/node1[67]/*")] == []
