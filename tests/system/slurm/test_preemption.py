"""Jobs on a real Slurm of several nodes that are stopped at bad moments, and the runs that they go on with.

All are put into the queue at once, for most of what they do is to wait, and each test then judges one. A job that goes
wrong fails its own tests alone. How they come to wait at a bad moment stands in bad_moments/sitecustomize.py.
"""

from __future__ import annotations

import contextlib
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.queued_jobs import APART, Cluster, Job, Story, tell

from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import render
from hpctrain.slurm.site import Site

SECONDS = 700.0  # for all jobs together on a very busy machine, or one message of Slurm's lost; else 100 will do
LAUNCHERS = ("mpirun", "srun-pmi2", "srun-pmix")
CASES = ["mpirun", *(pytest.param(name, marks=pytest.mark.slow) for name in LAUNCHERS[1:])]
STEPS = 20
# One thread: those of eight hosts that share a few cores would wait for each other.
SETTINGS = (
    "model.engine=numpy",
    "run.threads=1",
    "run.log_every=1",
    "run.curves=false",
    f"training.max_steps={STEPS}",
    "checkpoint.every_steps=5",
    # Ranks that never return from MPI_Init are ended, and the supervisor starts them once more.
    "comm.stall_seconds=120",
    "comm.stall_action=stop",
)
STEP_10 = "0:step-00000010"  # a checkpoint of the first start, written and not yet in its place
# Open MPI 5.0.11 can crash in MPI_Init, when a message comes before a rank is ready for it.
CRASHED_IN_INIT = "mca_pml_ob1_recv_frag_callback_match"

# Some lose their hosts, so that each kind of job has hosts of its own.
HOSTS = {f"node{number}" for number in range(1, 9)}
USUAL, SPARE, ALONE, TAKEN = {"node1", "node2"}, {"node3", "node4", "node6"}, {"node5", "node6"}, {"node7", "node8"}


def is_stopped_three_times(job: Job) -> Story:
    """While it starts; twice in a row while it writes a checkpoint, and then in the queue; after its last step."""
    yield job.waits_at("0:start")
    job.ask_to_stop()
    time.sleep(2)  # the ranks are asked, and do not hear it
    job.let_go("0:start")
    yield job.has_queued_up_again(1)
    with contextlib.suppress(subprocess.TimeoutExpired):  # Slurm refuses, and scancel would try again for a while
        subprocess.run(["scancel", "--signal=USR1", "--batch", job.number], env=job.cluster.env, timeout=1, check=False)
    yield job.waits_at("1:step-00000010")
    job.ask_to_stop()
    job.ask_to_stop()
    yield job.waits_at("2:summary.json")
    job.ask_to_stop()


def one_element_is_stopped(elements: list[Job]) -> Story:
    """While the others run."""
    for job in elements:
        yield job.waits_at(STEP_10)
    elements[1].ask_to_stop()
    yield elements[1].has_queued_up_again(1)
    for job in (elements[0], elements[2]):
        job.let_go(STEP_10)


def gather(jobs: list[Job]) -> Story:
    """Wait until each job is at its checkpoint or over. One that hangs is given up while the others have time left."""
    deadline = time.monotonic() + SECONDS / 2
    yield lambda: time.monotonic() > deadline or all(job.waits_at(STEP_10)() or job.is_over for job in jobs)
    for job in jobs:
        if not job.waits_at(STEP_10)():
            job.give_up(f"it did not come to {STEP_10}")


def lose_hosts(jobs: list[Job], alone: Job) -> Story:
    """Some the second of two, and one the only one that it has, on which its script runs."""
    yield from gather([*jobs, alone])
    for job, nodes in (*((job, ["node[3-4]", "node[3-4,6]"]) for job in jobs), (alone, ["node5"])):
        if job.now.get("NodeList") not in nodes:
            job.give_up(f"it did not start on {nodes}")
    alone.cluster.switch_off("node4")
    alone.cluster.switch_off("node5")
    for job in jobs:
        job.let_go(STEP_10)


def are_preempted(jobs: list[Job]) -> Story:
    """By a job that needs all their nodes, for a second."""
    yield from gather(jobs)
    others = f"--exclude={','.join(sorted(HOSTS - TAKEN))}"
    jobs[0].cluster.ask("sbatch", "--partition=high", "--nodes=2", "--exclusive", others, "--wrap", "sleep 1")


@pytest.fixture(scope="module")
def work(mpich_venv: Path, environment: Callable, repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a batch script for each launcher, in which the jobs run."""
    work = tmp_path_factory.mktemp("jobs")
    paths = f"export PYTHONPATH={repository / 'tests/support/bad_moments'}:{repository}"
    for launcher in LAUNCHERS:
        venv = mpich_venv if launcher == "srun-pmi2" else Path(sys.prefix)
        libraries = f"export LD_LIBRARY_PATH={shlex.quote(environment(venv, {}).get('LD_LIBRARY_PATH', ''))}"
        site = Site(launcher=launcher, interface="eth0", setup=[*APART, paths, libraries])
        batch = SlurmResources(
            overrides=SETTINGS, nodes=2, ranks_per_node=1, time="10", python=str(venv / "bin" / "python")
        )
        (work / f"{launcher}.sbatch").write_text(render(batch, site))
        (work / f"spare-{launcher}.sbatch").write_text(render(replace(batch, spare_nodes=1), site))
        (work / f"all-{launcher}.sbatch").write_text(render(replace(batch, min_ranks=2), site))
    return work


@pytest.fixture(scope="module")
def jobs(
    hosts: None,
    start_cluster: Callable,
    environment: Callable,
    repository: Path,
    work: Path,
    request: pytest.FixtureRequest,
) -> Iterator[dict[str, Job]]:
    """The jobs by name, when all are over. Those of slow tests run only if such a test does."""
    has_slow = any(item.path == request.path and item.get_closest_marker("slow") for item in request.session.items)
    launchers = LAUNCHERS if has_slow else LAUNCHERS[:1]
    with start_cluster(len(HOSTS)) as folder:
        env = environment(Path(sys.prefix), {"SLURM_CONF": f"{folder}/slurm.conf"})
        cluster = Cluster(folder, repository / "slurm" / "test_cluster", env, work)

        def submit(name: str, hosts: set[str], *options: str, launcher: str = "mpirun", moments: str = "") -> Job:
            others = f"--exclude={','.join(sorted(HOSTS - hosts))}"
            words = ("sbatch", "--parsable", others, f"--output={name}.log", *options, f"{launcher}.sbatch")
            return Job(cluster, cluster.ask(*words, f"run.dir={name}", BAD_MOMENTS=moments), work / name)

        found, stories = {}, {}
        one_node = ("--nodes=1", "--ntasks-per-node=2")  # where gradients are summed otherwise, to the last bits
        found["whole alone"] = submit("whole-alone", {"node3"}, *one_node)
        alone = found["alone"] = submit("alone", ALONE, *one_node, moments=STEP_10)
        for launcher in launchers:
            of = {"launcher": launcher}
            found[f"whole {launcher}"] = submit(f"whole-{launcher}", USUAL, **of)
            moments = "0:start 0:step-00000005 1:step-00000010 2:summary.json"
            found[f"stopped {launcher}"] = submit(f"stopped-{launcher}", USUAL, **of, moments=moments)
            found[f"lost {launcher}"] = submit(f"lost-{launcher}", SPARE, launcher=f"spare-{launcher}", moments=STEP_10)
            found[f"preempted {launcher}"] = submit(f"preempted-{launcher}", TAKEN, **of, moments=STEP_10)
            stories[is_stopped_three_times(found[f"stopped {launcher}"])] = [found[f"stopped {launcher}"]]
        found["fewer"] = submit("fewer", SPARE, "--nodelist=node3,node4", moments=STEP_10)
        limit = ("--time=2", "--signal=B:USR1@90")
        found["limited"] = submit("limited", USUAL, *limit, moments=STEP_10)
        lost = [found[f"lost {launcher}"] for launcher in launchers] + [found["fewer"]]
        preempted = [found[f"preempted {launcher}"] for launcher in launchers]
        if has_slow:
            found["too few"] = submit("too-few", SPARE, launcher="all-srun-pmi2", moments=STEP_10)
            lost.append(found["too few"])
            (work / "array").mkdir()
            array = submit("array", USUAL, "--array=0-2", "--output=array/%a.log", moments=STEP_10)
            elements = [Job(cluster, f"{array.number}_{number}", array.run_dir / str(number)) for number in range(3)]
            found |= {f"element {number}": job for number, job in enumerate(elements)}
            stories[one_element_is_stopped(elements)] = elements
        stories[lose_hosts(lost, alone)] = [*lost, alone]
        stories[are_preempted(preempted)] = preempted
        tell(cluster, stories, list(found.values()), SECONDS)
        yield found


def assert_as_if_nothing_had_been(job: Job, whole: Job) -> None:
    """It came to its end, and its run to that of one that was never stopped."""
    for one in (job, whole):
        print(one.story)
        assert not one.failure
        assert (one.now["JobState"], one.now["ExitCode"]) == ("COMPLETED", "0:0")
    assert (job.summary["status"], job.summary["steps"], job.summary["world_size"]) == ("completed", STEPS, 2)
    assert job.summary["num_nodes"] == whole.summary["num_nodes"] == int(whole.now["NumNodes"])
    assert job.summary["weights_sha256"] == whole.summary["weights_sha256"]
    assert job.curves == whole.curves
    assert [line[0] for line in job.curves if line[2] is not None] == list(range(1, STEPS + 1))


@pytest.mark.parametrize("launcher", CASES)
def test_a_job_that_is_stopped_at_bad_moments(jobs: dict[str, Job], launcher: str) -> None:
    job = jobs[f"stopped {launcher}"]
    assert_as_if_nothing_had_been(job, jobs[f"whole {launcher}"])
    assert job.num_restarts == 2  # who is asked after the last step has no reason to come back
    *first, second = job.continued_after
    assert second == 11  # the step after the checkpoint that was being written
    if CRASHED_IN_INIT in job.log.partition(": checkpoint ")[0]:
        assert first == []  # there was no checkpoint yet
    else:
        assert len(first) == 1
        assert 1 <= first[0] <= 6
    assert jobs[f"whole {launcher}"].num_restarts == 0


@pytest.mark.parametrize("launcher", CASES)
def test_a_job_whose_nodes_are_taken_away(jobs: dict[str, Job], launcher: str) -> None:
    """Ranks of srun are told, and save. Those of mpirun end with its daemons, which are told as well."""
    job = jobs[f"preempted {launcher}"]
    assert_as_if_nothing_had_been(job, jobs[f"whole {launcher}"])
    assert job.num_restarts == 1
    (step,) = job.continued_after
    assert step in ([5, 10, 11] if launcher == "mpirun" else [11])


@pytest.mark.parametrize("launcher", CASES)
def test_a_job_that_loses_a_node_goes_on_with_its_spare(jobs: dict[str, Job], launcher: str) -> None:
    job = jobs[f"lost {launcher}"]
    assert_as_if_nothing_had_been(job, jobs[f"whole {launcher}"])
    assert job.num_restarts == 0
    assert "lost node node4" in job.summary["restart_causes"]


def test_without_a_spare_it_goes_on_with_fewer_ranks(jobs: dict[str, Job]) -> None:
    job = jobs["fewer"]
    assert (job.failure, job.num_restarts, job.now["ExitCode"]) == ("", 0, "0:0"), job.story
    assert (job.summary["status"], job.summary["steps"], job.summary["world_size"]) == ("completed", STEPS, 1)
    assert job.summary["final"] == pytest.approx(jobs["whole mpirun"].summary["final"], rel=1e-4)


@pytest.mark.slow
def test_with_too_few_ranks_left_it_is_requeued(jobs: dict[str, Job]) -> None:
    job = jobs["too few"]
    assert_as_if_nothing_had_been(job, jobs["whole srun-pmi2"])
    assert (job.num_restarts, job.now["NodeList"]) == (1, "node[3,6]")


def test_a_job_that_loses_the_node_of_its_script(jobs: dict[str, Job]) -> None:
    assert_as_if_nothing_had_been(jobs["alone"], jobs["whole alone"])
    assert (jobs["alone"].num_restarts, jobs["alone"].now["NodeList"]) == (1, "node6")


def test_a_job_that_comes_to_its_time_limit(jobs: dict[str, Job]) -> None:
    assert_as_if_nothing_had_been(jobs["limited"], jobs["whole mpirun"])
    assert jobs["limited"].num_restarts >= 1


@pytest.mark.slow
def test_an_element_of_an_array_queues_up_again_alone(jobs: dict[str, Job]) -> None:
    elements = [jobs[f"element {number}"] for number in range(3)]
    for job in elements:
        assert_as_if_nothing_had_been(job, jobs["whole mpirun"])
    assert [job.num_restarts for job in elements] == [0, 1, 0]
    assert [job.continued_after for job in elements] == [[], [11], []]
