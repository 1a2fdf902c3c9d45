from __future__ import annotations

import pytest

from hpctrain.errors import SettingsError
from hpctrain.launch import environment
from hpctrain.launch.environment import (
    Launcher,
    allocated_cores,
    correct_slurm_variables,
    detect_launcher,
    for_launcher,
    notes_on_override,
    prepare,
    prepare_mlflow,
    recorded,
    root_may_run,
    set_torchrun_variables,
    without_launcher,
)
from hpctrain.launch.processes import Process

# What each launcher sets, as recorded (those variables that say something about ranks, and those that mislead).
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "2",
    "OMPI_COMM_WORLD_SIZE": "3",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "OMPI_COMM_WORLD_NODE_RANK": "1",
    "OMPI_UNIVERSE_SIZE": "2",
    "PMIX_NAMESPACE": "prterun-node1-5472@1",
    "PMIX_RANK": "2",
}
HYDRA = {"PMI_RANK": "2", "PMI_SIZE": "3", "PMI_FD": "16", "MPI_LOCALNRANKS": "2", "MPI_LOCALRANKID": "1"}
BATCH_SCRIPT = {
    "SLURM_JOB_ID": "1",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_NPROCS": "4",
    "SLURM_NTASKS": "4",
    "SLURM_PROCID": "0",
    "SLURM_TASKS_PER_NODE": "4",
}
SALLOC = {"SLURM_JOB_ID": "2", "SLURM_NPROCS": "2", "SLURM_NTASKS": "2", "SLURM_TASKS_PER_NODE": "2"}
SRUN = {
    **BATCH_SCRIPT,
    "SLURM_LOCALID": "1",
    "SLURM_NODEID": "1",
    "SLURM_PROCID": "3",
    "SLURM_STEPID": "1",
    "SLURM_STEP_ID": "1",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NUM_TASKS": "4",
    "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
}
SRUN_PMI2 = {**SRUN, "SLURM_MPI_TYPE": "pmi2", "PMI_JOBID": "1.1", "PMI_RANK": "3", "PMI_SIZE": "4"}
SRUN_PMIX = {**SRUN, "SLURM_MPI_TYPE": "pmix", "PMIX_NAMESPACE": "slurm.pmix.1.2", "PMIX_RANK": "3"}
# Inside an allocation MPICH's mpiexec starts one proxy a node with srun, and the ranks inherit that step.
HYDRA_IN_SLURM = {**SRUN, **HYDRA, "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_TASKS_PER_NODE": "1"}
ONE_TASK = {**BATCH_SCRIPT, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_TASKS_PER_NODE": "1"}
INTERACTIVE_STEP = {**ONE_TASK, "SLURM_STEP_ID": "4294967290", "SLURM_PTY_PORT": "35407"}
PTY = {**ONE_TASK, "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_TASKS_PER_NODE": "4", "SLURM_PTY_PORT": "35407"}
# From the sources of Slurm's plugin cray_shasta, and the header of PALS.
CRAY_SHASTA = {"PALS_APID": "4294967297", "PALS_RANKID": "3", "PALS_LOCAL_RANKID": "1", "PALS_NODEID": "1"}
PALS = {"PALS_RANKID": "5", "PMI_RANK": "5", "PMI_SIZE": "8", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "4"}
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"}
ALONE = Launcher("none", 0, 1, 0, 1)


@pytest.mark.parametrize(
    ("environ", "launcher"),
    [
        ({}, Launcher("none", 0, 1, 0, 1)),
        (OPEN_MPI, Launcher("mpirun (Open MPI)", 2, 3, 1, 2)),
        (HYDRA, Launcher("mpiexec (Hydra)", 2, 3, 1, 2)),
        (SRUN, Launcher("srun", 3, 4, 1, 2)),
        (SRUN_PMI2, Launcher("srun", 3, 4, 1, 2)),
        (SRUN_PMIX, Launcher("srun", 3, 4, 1, 2)),
        ({**BATCH_SCRIPT, **OPEN_MPI}, Launcher("mpirun (Open MPI)", 2, 3, 1, 2)),
        (HYDRA_IN_SLURM, Launcher("mpiexec (Hydra)", 2, 3, 1, 2)),
        (BATCH_SCRIPT, Launcher("none", 0, 1, 0, 1)),
        (SALLOC, Launcher("none", 0, 1, 0, 1)),
        (INTERACTIVE_STEP, ALONE),
        ({**INTERACTIVE_STEP, "PMI_RANK": "0", "PMI_SIZE": "1"}, ALONE),
        ({**INTERACTIVE_STEP, **OPEN_MPI}, Launcher("mpirun (Open MPI)", 2, 3, 1, 2)),
        ({**INTERACTIVE_STEP, **PALS}, Launcher("mpiexec (PALS)", 5, 8, 1, 4)),
        ({**INTERACTIVE_STEP, **TORCHRUN}, Launcher("torchrun", 1, 2, 1, 2)),
        ({**ONE_TASK, "PMI_RANK": "1", "PMI_SIZE": "2"}, Launcher("PMI", 1, 2, None, None)),
        ({**ONE_TASK, "PMIX_RANK": "5", "PMIX_NAMESPACE": "prte@2"}, Launcher("PMIx", 5, None, None, None)),
        ({**ONE_TASK, **TORCHRUN}, Launcher("torchrun", 1, 2, 1, 2)),
        ({**ONE_TASK, "SLURM_HET_SIZE": "2"}, Launcher("srun", 0, None, 0, 1)),
        ({**SRUN, **CRAY_SHASTA}, Launcher("srun", 3, 4, 1, 2)),
        ({**SRUN, **CRAY_SHASTA, "PMI_RANK": "3", "PMI_SIZE": "4"}, Launcher("srun", 3, 4, 1, 2)),
        ({**CRAY_SHASTA, **HYDRA_IN_SLURM}, Launcher("mpiexec (Hydra)", 2, 3, 1, 2)),
        ({**SRUN, **CRAY_SHASTA, **OPEN_MPI}, Launcher("mpirun (Open MPI)", 2, 3, 1, 2)),
        ({**BATCH_SCRIPT, **PALS}, Launcher("mpiexec (PALS)", 5, 8, 1, 4)),
        ({**CRAY_SHASTA, "FLUX_TASK_RANK": "3", "FLUX_JOB_SIZE": "8"}, Launcher("flux", 3, 8, None, None)),
        ({"PMIX_RANK": "5", "PMIX_NAMESPACE": "x"}, Launcher("PMIx", 5, None, None, None)),
        ({"PMI_RANK": "1", "PMI_SIZE": "2"}, Launcher("PMI", 1, 2, None, None)),
        (
            {"PALS_RANKID": "5", "PMI_RANK": "5", "PMI_SIZE": "8", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "4"},
            Launcher("mpiexec (PALS)", 5, 8, 1, 4),
        ),
        (
            {**SRUN, "FLUX_TASK_RANK": "5", "FLUX_JOB_SIZE": "8", "FLUX_TASK_LOCAL_ID": "1", "PMI_RANK": "5"},
            Launcher("flux", 5, 8, 1, None),
        ),
        (
            {
                **OPEN_MPI,
                "JSM_NAMESPACE_RANK": "5",
                "JSM_NAMESPACE_SIZE": "8",
                "JSM_NAMESPACE_LOCAL_RANK": "1",
                "JSM_NAMESPACE_LOCAL_SIZE": "4",
            },
            Launcher("jsrun", 5, 8, 1, 4),
        ),
        (
            {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"},
            Launcher("torchrun", 1, 2, 1, 2),
        ),
        ({"RANK": "1", "WORLD_SIZE": "2"}, Launcher("none", 0, 1, 0, 1)),
        ({"OMPI_COMM_WORLD_RANK": "", "SLURM_PROCID": "x", "SLURM_STEP_ID": "0"}, Launcher("none", 0, 1, 0, 1)),
    ],
)
def test_discover(environ: dict[str, str], launcher: Launcher) -> None:
    assert detect_launcher(environ) == launcher
    assert detect_launcher(environ).launched == (launcher.name != "none")


@pytest.mark.parametrize("in_shell", [True, False])
def test_a_step_with_a_terminal_is_a_shell_or_a_job(monkeypatch: pytest.MonkeyPatch, in_shell: bool) -> None:
    monkeypatch.setattr(environment, "ancestors", lambda: [Process(9), Process(8, is_interactive_shell=in_shell)])
    assert detect_launcher(PTY) == (ALONE if in_shell else Launcher("srun", 0, 4, 0, 4))
    assert detect_launcher({**PTY, **OPEN_MPI}).size == 3


def test_one_task_needs_no_mpi() -> None:
    assert [detect_launcher(environ).needs_mpi for environ in (ONE_TASK, SRUN, {})] == [False, True, False]


def test_the_override() -> None:
    separate = {**SRUN, "HPCTRAIN_LAUNCHER": "none"}
    assert detect_launcher(separate) == ALONE
    assert "a world of one, although srun has started several" in notes_on_override(separate)[0]
    assert for_launcher(separate) == {**SRUN, "PYTHONHASHSEED": "0"}
    assert for_launcher({"PYTHONHASHSEED": "random"}) == {"PYTHONHASHSEED": "random"}
    local = {"HPCTRAIN_LOCAL_RANK": "1", "HPCTRAIN_LOCAL_SIZE": "2"}
    assert detect_launcher(separate | local) == Launcher("local", 1, 2, 1, 2)
    assert detect_launcher({**SRUN, "HPCTRAIN_LAUNCHER": "mpi"}) == detect_launcher(SRUN)
    assert all(detect_launcher({**environ, "HPCTRAIN_LAUNCHER": "mpi"}).needs_mpi for environ in ({}, ONE_TASK))
    with pytest.raises(SettingsError, match=r"HPCTRAIN_LAUNCHER='no': it must be"):
        notes_on_override({"HPCTRAIN_LAUNCHER": "no"})


@pytest.mark.parametrize(("host", "node"), [("n10.cluster", "2"), ("unlisted", "1")])
def test_slurms_variables_describe_a_rank_of_mpirun(monkeypatch: pytest.MonkeyPatch, host: str, node: str) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    environ = {**BATCH_SCRIPT, "SLURM_JOB_NODELIST": "n[08-11]", "SLURM_NNODES": "4"}
    correct_slurm_variables(Launcher("mpirun (Open MPI)", 3, 6, 1, 2), environ)
    names = ("PROCID", "NTASKS", "LOCALID", "NTASKS_PER_NODE", "NODEID", "NNODES")
    assert [environ[f"SLURM_{name}"] for name in names] == ["3", "6", "1", "2", node, "3"]


@pytest.mark.parametrize("before", [SRUN, BATCH_SCRIPT, OPEN_MPI, {**ONE_TASK, **TORCHRUN}])
def test_otherwise_slurms_variables_stay(before: dict[str, str]) -> None:
    environ = dict(before)
    correct_slurm_variables(detect_launcher(environ), environ)
    assert environ == before


def test_ranks_are_told_as_torchrun_tells_them() -> None:
    environ = {"LOCAL_RANK": "7"}
    set_torchrun_variables(detect_launcher(SRUN), environ)
    assert environ == {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "7", "LOCAL_WORLD_SIZE": "2"}
    environ = {}
    set_torchrun_variables(detect_launcher(BATCH_SCRIPT), environ)
    assert environ == {}


@pytest.mark.parametrize(
    ("tasks", "by_node"),
    [("4", [4]), ("2(x3),1", [2, 2, 2, 1]), ("1,3(x2)", [1, 3, 3]), ("128(x2),7,1(x2)", [128, 128, 7, 1, 1])],
)
def test_srun_says_how_many_tasks_each_node_has(tasks: str, by_node: list[int]) -> None:
    for node, expected in enumerate(by_node):
        environ = {**SRUN, "SLURM_STEP_TASKS_PER_NODE": tasks, "SLURM_NODEID": str(node)}
        assert detect_launcher(environ).local_size == expected
    assert detect_launcher({**SRUN, "SLURM_STEP_TASKS_PER_NODE": tasks, "SLURM_NODEID": "99"}).local_size is None


@pytest.fixture
def cores(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node of 4 cores, all of which this process may use."""
    monkeypatch.setattr(environment, "cores_of_node", lambda variable: 4)
    monkeypatch.setattr(environment, "usable_cores", lambda: frozenset(range(4)))


def mpirun(size: int, local_size: int | None) -> Launcher:
    return Launcher("mpirun (Open MPI)", 0, size, 0, local_size)


@pytest.mark.usefixtures("cores")
@pytest.mark.parametrize(
    ("launcher", "threads", "crowded"),
    [
        (ALONE, 4, False),
        (mpirun(2, 2), 2, False),
        (mpirun(3, 3), 1, False),
        (mpirun(8, 4), 1, False),
        (mpirun(8, None), 4, False),
        (mpirun(8, 8), 1, True),
    ],
)
def test_prepare(launcher: Launcher, threads: int, crowded: bool) -> None:
    environ: dict[str, str] = {}
    done = prepare(launcher, environ=environ)
    assert environ == dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), str(threads))
    assert (done.threads, done.threads_chosen, done.crowded) == (threads, False, crowded)


@pytest.mark.usefixtures("cores")
def test_what_the_user_has_set_stays() -> None:
    environ = {"OMP_NUM_THREADS": "3,2", "MKL_NUM_THREADS": "1"}
    done = prepare(mpirun(8, 8), environ=environ)
    assert environ == {"OMP_NUM_THREADS": "3,2", "MKL_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "3"}
    assert (done.threads, done.threads_chosen) == (3, True)


@pytest.mark.usefixtures("cores")
def test_the_setting_is_stronger_than_the_variable() -> None:
    environ = {"OMP_NUM_THREADS": "2"}
    done = prepare(mpirun(2, 2), threads=3, environ=environ)
    assert environ["OMP_NUM_THREADS"] == environ["MKL_NUM_THREADS"] == "3"
    assert (done.threads, done.threads_chosen) == (3, True)


def test_a_bound_rank_uses_its_own_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "cores_of_node", lambda variable: 8)
    monkeypatch.setattr(environment, "usable_cores", lambda: frozenset({5}))
    assert prepare(mpirun(2, 2), environ={}).threads == 1


@pytest.mark.parametrize(
    ("variables", "cores"),
    [({}, None), ({"SLURM_JOB_CPUS_PER_NODE": "72(x2),36"}, 36), ({"SLURM_JOB_CPUS_PER_NODE": "4"}, 4)],
)
def test_slurm_says_how_many_cores_it_has_allocated(variables: dict[str, str], cores: int | None) -> None:
    assert allocated_cores(variables) == cores


def test_mlflow_is_prepared_except_where_somebody_has_said_otherwise() -> None:
    environ = {"MLFLOW_HTTP_REQUEST_MAX_RETRIES": "7"}
    prepare_mlflow(environ)
    assert environ == {
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "7",
        "MLFLOW_HTTP_REQUEST_TIMEOUT": "20",
    }


def test_secrets_are_not_recorded() -> None:
    environ = {"OMP_NUM_THREADS": "2", "SLURM_JOB_ID": "1", "AWS_SECRET_ACCESS_KEY": "x", "SLURM_JWT": "x", "HOME": "/"}
    assert recorded(environ) == {"OMP_NUM_THREADS": "2", "SLURM_JOB_ID": "1"}


@pytest.mark.parametrize("environ", [OPEN_MPI, HYDRA, SRUN_PMI2, SRUN_PMIX, HYDRA_IN_SLURM])
def test_a_child_without_the_launcher_is_nobodys_rank(environ: dict[str, str]) -> None:
    child = without_launcher({**environ, "PATH": "/bin", "OMPI_MCA_btl": "^ofi"})
    assert not detect_launcher(child).launched
    assert {"PATH": "/bin", "OMPI_MCA_btl": "self"}.items() <= child.items()  # a segment in /dev/shm would stay there


def test_a_child_is_no_rank_for_libraries_that_read_the_variables_of_torchrun() -> None:
    environ = {**OPEN_MPI, "RANKS": "8"}
    set_torchrun_variables(detect_launcher(environ), environ)
    assert "LOCAL_RANK" in environ
    assert {name for name in without_launcher(environ) if "RANK" in name or "WORLD" in name} == {"RANKS"}


def test_a_child_of_a_rank_of_open_mpi_4_may_start_alone() -> None:
    told = {"OMPI_MCA_ess": "^singleton", "OMPI_MCA_orte_hnp_uri": "1.0;tcp://h:1", "OMPI_MCA_pmix": "^s1,isolated"}
    child = without_launcher({**OPEN_MPI, **told, "OMPI_MCA_coll": "^han"})
    assert {name for name in child if name.startswith("OMPI_MCA_")} == {"OMPI_MCA_btl", "OMPI_MCA_coll"}


def test_root_needs_two_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    both = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert root_may_run(both)
    assert not root_may_run({"OMPI_ALLOW_RUN_AS_ROOT": "1"})
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert root_may_run({})
