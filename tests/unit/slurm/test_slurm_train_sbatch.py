"""The batch script at work, with a supervisor and a Slurm of a few lines of shell: what it makes of how a run ends."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hpctrain.launch.user_script import UserScript
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import render
from hpctrain.slurm.site import Site

SCRIPT = Path(__file__).parents[3] / "slurm" / "train.sbatch"
SECONDS = 60

SUPERVISOR = """printf '%s\\0' "$@" >called\n"""


class Cluster:
    """A folder with programs that a job finds in its PATH."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.script = SCRIPT
        (folder / "bin").mkdir()
        self.program("scontrol", 'echo "$@" >>scontrol.log')
        self.program("mpirun", "")

    def program(self, name: str, text: str) -> None:
        path = self.folder / "bin" / name
        path.write_text(f"#!/bin/bash\n{text}\n")
        path.chmod(0o755)

    def start(self, *arguments: str, **slurm: str) -> subprocess.Popen[bytes]:
        environment = {
            "PATH": f"{self.folder / 'bin'}:{os.defpath}:/usr/bin:/bin",
            "SLURM_JOB_ID": "12",
            "SLURM_JOB_NAME": "job",
            "SLURM_NTASKS": "2",
            "SLURM_JOB_NUM_NODES": "1",
            **slurm,
        }
        with open(self.folder / "log", "ab") as log:
            return subprocess.Popen(
                ["bash", str(self.script), *arguments],
                env=environment,
                cwd=self.folder,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def run(self, supervisor: str, *arguments: str, **slurm: str) -> int:
        self.program("python", SUPERVISOR + supervisor)
        return self.start(*arguments, **slurm).wait(SECONDS)

    def render(self, batch: SlurmResources, launcher: str = "mpirun") -> None:
        self.script = self.folder / "site.sbatch"
        self.script.write_text(render(batch, Site(launcher=launcher)))

    @property
    def called(self) -> list[str]:
        """The arguments of the supervisor's Python."""
        return (self.folder / "called").read_text().split("\0")[:-1]

    def said(self, name: str) -> list[str]:
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    @property
    def requeued(self) -> list[str]:
        """The jobs that were put into the queue again."""
        return [line.removeprefix("requeue ") for line in self.said("scontrol.log") if line.startswith("requeue ")]


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


def test_the_supervisor_gets_ranks_job_settings_and_run_directory(cluster: Cluster) -> None:
    assert cluster.run("", "a job.toml", "training.epochs=3") == 0
    assert cluster.called == [
        *("-m", "hpctrain.supervise", "--ranks", "2", "--launcher", "'mpirun' ", "--python", "python"),
        *("a job.toml", "training.epochs=3", "run.dir=runs/job/slurm-12"),
    ]


@pytest.mark.parametrize("tasks", [{"SLURM_NTASKS": "40"}, {"SLURM_NTASKS": "", "SLURM_NTASKS_PER_NODE": "8"}])
def test_spare_nodes_have_no_ranks(cluster: Cluster, tasks: dict[str, str]) -> None:
    cluster.render(SlurmResources(nodes=4, ranks_per_node=8, spare_nodes=1, restarts=0))
    assert "#SBATCH --nodes=5\n" in cluster.script.read_text()
    assert cluster.run("", SLURM_JOB_NUM_NODES="5", **tasks) == 0
    assert cluster.called[2:4] + cluster.called[-5:-1] == ["--ranks", "32", "--spare-nodes", "1", "--restarts", "0"]


@pytest.mark.parametrize("code", [0, 1, 2, 3, 75])
def test_only_a_stopped_job_is_requeued(cluster: Cluster, code: int) -> None:
    assert cluster.run(f"exit {code}") == code
    assert cluster.requeued == (["12"] if code == 75 else [])


@pytest.mark.parametrize("name", ["my runs/a", "[ab]", "a*?", "-x"])
def test_a_run_directory_of_ones_own(cluster: Cluster, name: str) -> None:
    assert cluster.run("", "run.dir=first", f"run.dir={name}") == 0
    assert cluster.called[-1] == f"run.dir={name}"


def test_run_directories_as_settings_are_read(cluster: Cluster) -> None:
    assert cluster.run("", "run.dir=~/a", HOME=str(cluster.folder / "home")) == 0
    assert cluster.called[-1] == f"run.dir={cluster.folder}/home/a"
    assert cluster.run("", "run.dir=") == 0
    assert cluster.called[-1] == "run.dir=runs/job/slurm-12"


@pytest.mark.parametrize(("arguments", "base"), [([], "runs/job/slurm-40"), (["run.dir=mine"], "mine")])
def test_each_element_of_an_array_has_its_own(cluster: Cluster, arguments: list[str], base: str) -> None:
    element = {"SLURM_ARRAY_JOB_ID": "40", "SLURM_ARRAY_TASK_ID": "7"}
    assert cluster.run("exit 75", "run.seed=%a", *arguments, **element) == 75
    assert cluster.called[-1] == f"run.dir={base}/7"
    assert "run.seed=7" in cluster.called
    assert cluster.requeued == ["40_7"]  # 40 would be all that still wait


def test_where_requeuing_is_not_allowed_it_says_how_to_go_on(cluster: Cluster) -> None:
    cluster.program("scontrol", "exit 1")
    assert cluster.run("exit 75") == 75
    assert "run.dir=runs/job/slurm-12" in cluster.said("log")[-1]
    assert "--chain N" in cluster.said("log")[-2]


def seen_by_srun(cluster: Cluster, launcher: str, words: str, **slurm: str) -> str:
    """These words of shell, as the launcher of such a site would expand them."""
    cluster.render(SlurmResources(), launcher)
    cluster.program("srun", "")
    assert cluster.run(f"echo {words} >seen", **{"SLURM_JOB_NUM_NODES": "2", **slurm}) == 0
    return cluster.said("seen")[0]


@pytest.mark.parametrize(
    ("launcher", "device", "slurm", "network"),
    [
        ("srun-pmi2", "ch4:ucx ofi", {}, "ofi ^sockets"),
        ("srun", "ch4:ucx ofi", {"FI_PROVIDER": "verbs"}, "ofi verbs"),
        ("srun --mpi pmi2", "ch4:ucx,ofi", {}, "ofi ^sockets"),
        ("srun-pmi2", "ch4:ucx ofi", {"MPIR_CVAR_CH4_NETMOD": "ucx"}, "ucx"),
        ("srun-pmi2", "ch4:ucx ofi", {"SLURM_JOB_NUM_NODES": "1"}, ""),
        ("srun-pmi2", "ch4:ucx", {}, ""),  # would refuse to start with ofi
        ("srun --mpi=cray_shasta", "ch4:ucx ofi", {}, ""),
    ],
)
def test_under_pmi2_mpich_avoids_ucx_if_it_can(
    cluster: Cluster, launcher: str, device: str, slurm: dict[str, str], network: str
) -> None:
    cluster.program("mpichversion", f"echo 'MPICH Version:      5.0.2'; echo 'MPICH Device:       {device}'")
    assert seen_by_srun(cluster, launcher, "$MPIR_CVAR_CH4_NETMOD $FI_PROVIDER", **slurm) == network
    assert sum("MPIR_CVAR_CH4_NETMOD=ucx keeps UCX" in line for line in cluster.said("log")) == ("ofi" in network)


def test_intel_mpi_is_told_the_pmi_library_of_slurm(cluster: Cluster) -> None:
    assert seen_by_srun(cluster, "srun-pmi2", "$I_MPI_PMI_LIBRARY") == ""
    library = cluster.folder / "lib64" / "libpmi2.so.0"
    library.parent.mkdir()
    library.touch()
    assert library.samefile(seen_by_srun(cluster, "srun-pmi2", "$I_MPI_PMI_LIBRARY"))
    assert seen_by_srun(cluster, "srun-pmi2", "$I_MPI_PMI_LIBRARY", I_MPI_PMI_LIBRARY="/mine.so") == "/mine.so"


def test_variables_of_the_login_node_do_not_mislead_the_job(cluster: Cluster) -> None:
    login = {"SLURM_EXPORT_ENV": "NONE", "SLURM_CLUSTERS": "default"}
    assert seen_by_srun(cluster, "srun", "$SLURM_EXPORT_ENV $SLURM_CLUSTERS", **login) == "ALL"


# A supervisor that is slow to start. (In Python: a shell cannot listen to what was ignored when it was started.)
SLOW_TO_START = """\
import pathlib, signal, sys, time
pathlib.Path("starting").touch()
while not pathlib.Path("listen").exists():
    time.sleep(0.02)
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75))
while True:
    time.sleep(0.02)
"""


@pytest.mark.parametrize(
    ("signals", "requeued"),
    [
        ([signal.SIGUSR1], ["12"]),  # before a time limit
        ([signal.SIGTERM], []),  # Slurm ends the job, which must not bring itself back
        ([signal.SIGUSR1, signal.SIGTERM], []),
    ],
)
def test_a_request_to_stop_is_repeated_until_the_supervisor_listens(
    cluster: Cluster, signals: list[signal.Signals], requeued: list[str]
) -> None:
    cluster.program("sleep", "touch asked; exec /bin/sleep 0.05")  # between two requests
    (cluster.folder / "slow.py").write_text(SLOW_TO_START)
    cluster.program("python", f'exec {sys.executable} slow.py "$@"')
    script = cluster.start()
    wait_for(cluster.folder / "starting", script)
    for number in signals:
        script.send_signal(number)
        wait_for(cluster.folder / "asked", script)
    (cluster.folder / "listen").touch()
    assert script.wait(SECONDS) == 75
    assert cluster.requeued == requeued


def test_a_request_that_comes_before_the_ranks_is_kept_for_them(cluster: Cluster) -> None:
    cluster.script = cluster.folder / "site.sbatch"
    setup = "touch early; until [ -e late ]; do /bin/sleep 0.02; done"
    cluster.script.write_text(render(SlurmResources(), Site(setup=[setup])))
    cluster.program("sleep", "exec /bin/sleep 0.05")
    (cluster.folder / "slow.py").write_text(SLOW_TO_START)
    cluster.program("python", f'exec {sys.executable} slow.py "$@"')
    (cluster.folder / "listen").touch()
    script = cluster.start()
    wait_for(cluster.folder / "early", script)
    script.send_signal(signal.SIGUSR1)
    (cluster.folder / "late").touch()
    assert script.wait(SECONDS) == 75
    assert cluster.requeued == ["12"]


def wait_for(path: Path, script: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + SECONDS
    while not path.exists():
        assert script.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_a_script_gets_its_arguments_as_text(cluster: Cluster) -> None:
    arguments = ("--lr", "", ":", "run.dir=x", "%a", 'a\'b "c" $(touch no) & \\', "x\n#SBATCH -w", "{0}", "@RUNS@")
    cluster.render(SlurmResources(script=UserScript("rain.py", arguments)))
    assert cluster.run("", "run.seed=%a", SLURM_ARRAY_JOB_ID="12", SLURM_ARRAY_TASK_ID="3") == 0
    assert cluster.called[8:] == ["run.seed=3", "run.dir=runs/job/slurm-12/3", "--", "python", "rain.py", *arguments]


@pytest.mark.parametrize(
    "text", [None, "\n", "#SBATCH --wait\n[a]\n\tb = 'é \"$(touch no)\" \\n %s %a' # @RUNS@\n)\n\n"]
)
def test_the_supervisor_gets_the_text_of_this_job_file_and_no_other(cluster: Cluster, text: str | None) -> None:
    cluster.render(SlurmResources(job="deleted.toml", job_text=text))
    assert "\n#SBATCH --wait" not in cluster.script.read_text()
    assert cluster.run('printf %s "${HPCTRAIN_JOB_TEXT-None}" >seen', HPCTRAIN_JOB_TEXT="of another job") == 0
    assert (cluster.folder / "seen").read_text() == str(text)
    assert "deleted.toml" in cluster.called


def slurm_says(cluster: Cluster, state: str) -> None:
    cluster.program("scontrol", f'echo "$@" >>scontrol.log; echo "JobId=12 {state} Requeue=1"; touch did-$1')


def test_at_its_time_limit_a_job_is_requeued_before_its_ranks_have_saved(cluster: Cluster) -> None:
    slurm_says(cluster, "JobState=COMPLETING Reason=TimeLimit")
    saves = "for _ in {1..500}; do kill $PPID; sleep 0.02; [ -e did-requeue ] && exit 75; done"
    assert cluster.run(saves) == 75
    assert cluster.requeued == ["12"]


@pytest.mark.parametrize("setup", ["kill 0", "kill $$", "trap '' TERM; kill 0; exit 1", "kill -KILL $$"])
def test_a_time_limit_before_the_supervisor_exists_requeues_the_job(cluster, setup):
    slurm_says(cluster, "JobState=COMPLETING Reason=TimeLimit")
    cluster.script = cluster.folder / "site.sbatch"
    cluster.script.write_text(render(SlurmResources(), Site(setup=[setup])))
    (cluster.folder / "run").mkdir()
    for _ in range(3):
        assert cluster.run("exit 0", "run.dir=run", SLURM_RESTART_COUNT="7") != 0
    assert cluster.requeued == ["12", "12"]
    assert not (cluster.folder / "called").exists()


def test_a_job_that_ends_inside_its_setup_says_so(cluster):
    slurm_says(cluster, "JobState=COMPLETING Reason=TimeLimit")
    cluster.script = cluster.folder / "site.sbatch"
    cluster.script.write_text(render(SlurmResources(), Site(setup=["trap '' TERM; kill 0"])))
    assert cluster.run("") != 0
    assert "before its training has started" in cluster.said("log")[0]


def test_a_cancelled_job_whose_ranks_end_before_the_script_is_told_is_not_requeued(cluster: Cluster) -> None:
    slurm_says(cluster, "JobState=COMPLETING Reason=None")
    assert cluster.run("exit 75") == 75
    assert cluster.requeued == []


@pytest.mark.parametrize(("state", "times"), [("JobState=COMPLETING Reason=TimeLimit", 2), ("JobState=RUNNING", 10)])
def test_only_new_checkpoints_allow_further_requeues(cluster: Cluster, state: str, times: int) -> None:
    slurm_says(cluster, state)
    for start in range(times + 1):
        cluster.run(f"mkdir -p run/checkpoints/.step-00000005.{start}.partial; exit 75", "run.dir=run")
    cluster.run("exit 75", "run.dir=never-made", SLURM_RESTART_COUNT=str(times))
    assert len(cluster.requeued) == times
    cluster.run("mkdir -p run/run-2/checkpoints/step-00000005; exit 75", "run.dir=run", SLURM_RESTART_COUNT="50")
    assert len(cluster.requeued) == times + 1


@pytest.mark.parametrize(("origins", "times"), [("aaaa", 2), ("abcd", 4)])
def test_a_script_that_saves_by_itself_is_requeued_while_it_gets_further(cluster, origins, times):
    slurm_says(cluster, "JobState=RUNNING")
    for origin in origins:
        cluster.run(f"mkdir -p run; echo {origin} >run/.resumed-from; exit 75", "run.dir=run")
    assert len(cluster.requeued) == times


def test_a_script_that_opens_its_log_creates_the_folder(cluster: Cluster) -> None:
    cluster.render(SlurmResources(log="it's 100%j/slurm-%A_%a.log", opens_log=True))
    for start in "ab":
        assert cluster.run(f"echo {start} >&2", SLURM_ARRAY_JOB_ID="40", SLURM_ARRAY_TASK_ID="7") == 0
    assert cluster.said("it's 100%j/slurm-40_7.log") == ["a", "b"]
