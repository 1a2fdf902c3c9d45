"""Environment variables: the launcher of this process, and the settings that MPI and NumPy read when they load.

The only file that reads or sets them. Nothing here imports MPI or NumPy, so it can run before both.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import time
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass

from hpctrain.comm.local.memory import LocalProcess
from hpctrain.errors import SettingsError
from hpctrain.launch import mpi_defaults
from hpctrain.launch.cores import cores_of_node, usable_cores
from hpctrain.launch.processes import ancestors
from hpctrain.launch.slurm_hosts import expand_hosts

LOCAL = "local"
"""The name of hpctrain's own launcher, `hpctrain.local`."""


@dataclass(frozen=True)
class Launcher:
    """The launcher of this process, and its information about the job."""

    name: str  # e.g. "mpirun (Open MPI)"; "none" for a process started by hand
    rank: int
    size: int | None  # None: unknown (PMIx alone)
    local_rank: int | None  # among the ranks of this node
    local_size: int | None

    @property
    def launched(self) -> bool:
        """Whether a launcher started this process."""
        return self.name != "none"

    @property
    def needs_mpi(self) -> bool:
        """Whether MPI, or else torch, must connect the ranks. The only task of a Slurm step needs no connection."""
        return self.launched and self.name != LOCAL and (self.name, self.size) != ("srun", 1)

    @property
    def words(self) -> str:
        """A description of this rank and its host, for messages before ranks are connected."""
        return f"rank {self.rank}{f' of {self.size}' if self.size else ''} on {socket.gethostname()}"


@dataclass(frozen=True)
class PreparedEnvironment:
    """Result of `prepare` for this rank."""

    threads: int  # number of threads that this rank computes with
    threads_chosen: bool  # whether the user set them (run.threads, OMP_NUM_THREADS), so that they must not be changed
    cores: int = 1  # that the ranks of this node have together: an estimate, since they cannot communicate yet
    crowded: bool = False  # whether this node has more ranks than that


_LOCAL_RANK, _LOCAL_SIZE, _LOCAL_MEMORY = "HPCTRAIN_LOCAL_RANK", "HPCTRAIN_LOCAL_SIZE", "HPCTRAIN_LOCAL_MEMORY"

# Name of the launcher, then its variables for rank, size, local rank, local size. The first whose rank is set is the
# innermost: mpirun may run inside an allocation of srun, PALS or Flux, whose variables its ranks inherit. (Spectrum
# MPI under jsrun sets Open MPI's too, and Hydra starts its proxies with srun: its ranks all have SLURM_PROCID=0.)
# `_is_innermost` has the exceptions.
_LAUNCHERS = (
    (LOCAL, _LOCAL_RANK, _LOCAL_SIZE, _LOCAL_RANK, _LOCAL_SIZE),
    (
        "jsrun",
        "JSM_NAMESPACE_RANK",
        "JSM_NAMESPACE_SIZE",
        "JSM_NAMESPACE_LOCAL_RANK",
        "JSM_NAMESPACE_LOCAL_SIZE",
    ),
    (
        "mpirun (Open MPI)",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
    ),
    ("mpiexec (PALS)", "PALS_RANKID", "PMI_SIZE", "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),
    ("flux", "FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID", ""),
    ("mpiexec (Hydra)", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", ""),
    ("PMI", "PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK", "PMI_LOCAL_SIZE"),
    ("PMIx", "PMIX_RANK", "", "", ""),
    ("torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"),
)
_OF_TORCHRUN = _LAUNCHERS[-1][1:]
# Further variables that identify a launcher, since other programs use or leave its rank variable.
# A batch script has SLURM_PROCID=0 and SLURM_NTASKS, but no step; srun --mpi=pmi2 sets PMI_RANK, as Hydra does.
_PROOFS = {"mpiexec (Hydra)": "MPI_LOCALRANKID", "srun": "SLURM_STEP_ID", "torchrun": "TORCHELASTIC_RUN_ID"}
# Only the mpiexec of PALS sets these. On Cray systems srun (--mpi=cray_shasta) and Flux set its other variables too.
_ONLY_PALS = ("PALS_LOCAL_SIZE", "PALS_DEPTH")
# The variables that tell one launch from the others. Hydra has none.
_LAUNCH_IDS = {
    "srun": ("SLURM_CLUSTER_NAME", "SLURM_JOB_ID", "SLURM_STEP_ID"),
    "mpirun (Open MPI)": ("PMIX_NAMESPACE",),
    "jsrun": ("PMIX_NAMESPACE",),
    "mpiexec (PALS)": ("PALS_APID",),
    "flux": ("FLUX_JOB_ID",),
}
_INTERACTIVE_STEP = "4294967290"  # the step of the shell that salloc starts, with use_interactive_step
_NO_LAUNCHER = Launcher("none", 0, 1, 0, 1)
_OVERRIDE = "HPCTRAIN_LAUNCHER"

SETTINGS = "HPCTRAIN_SETTINGS"
REHEARSAL = "HPCTRAIN_REHEARSAL"
JOB_TEXT = "HPCTRAIN_JOB_TEXT"
LAUNCH = "HPCTRAIN_LAUNCH"  # the name of a supervisor, and the number of its launch
_SUPERVISOR, _NODE_MEMORY = "HPCTRAIN_SUPERVISOR", "HPCTRAIN_NODE_MEMORY"
_TUNING = "HPCTRAIN_TUNING"
_HASH_SEED = "PYTHONHASHSEED"
RUNS_ON_NODE = "HPCTRAIN_RUNS_ON_NODE"  # of a sweep, at the same time
_PARTS = "HPCTRAIN_PARTS"
POLL_SECONDS = "HPCTRAIN_POLL_SECONDS"
WARN_SECONDS = "HPCTRAIN_WARN_SECONDS"
JOB_GPUS = "HPCTRAIN_JOB_HAS_GPUS"
SHARED_SECRET = "HPCTRAIN_SECRET"
RENDEZVOUS = "HPCTRAIN_RENDEZVOUS"
GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
_THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")

# Without mpirun, Open MPI leaves its segment of shared memory, 16 MiB, in /dev/shm: so it is switched off.
_ALONE = {"OMPI_MCA_btl": "self"}

_MLFLOW = {
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "2",
    "MLFLOW_HTTP_REQUEST_TIMEOUT": "20",
}

_ROOT = ("OMPI_ALLOW_RUN_AS_ROOT", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM")
# Variables that may be shown and stored. Others are excluded, because an environment may contain passwords.
_RECORDED = (
    *_THREADS,
    _TUNING,
    "OMP_PROC_BIND",
    "OMP_PLACES",
    "CUDA_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "MPICH_GPU_SUPPORT_ENABLED",
    "NCCL_NET_PLUGIN",
    GLOO_INTERFACE,
    _OVERRIDE,
    "MPI4PY_RC_THREAD_LEVEL",
    *mpi_defaults.VARIABLES,
    *_ROOT,
    "OMPI_MCA_pml",
    "OMPI_MCA_coll",
    "PRTE_MCA_rmaps_default_mapping_policy",
    "I_MPI_FABRICS",
    "I_MPI_PIN",
    "FI_PROVIDER",
    "UCX_TLS",
    "UCX_NET_DEVICES",
    "SLURM_JOB_ID",
    "SLURM_JOB_NUM_NODES",
    "SLURM_JOB_NODELIST",
    "SLURM_STEP_ID",
    "SLURM_STEP_NUM_TASKS",
    "SLURM_STEP_TASKS_PER_NODE",
    "SLURM_CPUS_PER_TASK",
    "SLURM_MPI_TYPE",
)
# Variables of launchers. A child process without them is not a rank.
_LAUNCHER_PREFIXES = (
    "HPCTRAIN_LOCAL_",
    _OVERRIDE,
    "TORCHELASTIC_",
    "OMPI_COMM_WORLD_",
    # Open MPI 4 sets these for its ranks. With them a process that starts alone would fail in MPI_Init.
    "OMPI_MCA_ess",
    "OMPI_MCA_orte_",
    "OMPI_MCA_pmix",
    "PRTE_LAUNCHED",
    "PMIX_",
    "PMI_",
    "MPI_LOCAL",
    "HYDI_",
    "PALS_",
    "FLUX_",
    "JSM_",
    "SLURM_",
)


def detect_launcher(environ: Mapping[str, str] = os.environ) -> Launcher:
    """Find the launcher of this process. Needs no MPI.

    HPCTRAIN_LAUNCHER overrides it, except in local ranks: with "none" the process is a world of one, and with "mpi" it
    starts MPI, which tells its rank. For "torch" see `chosen_library`.
    """
    found, override = _launcher_by_variables(environ), environ.get(_OVERRIDE)
    if found.name == LOCAL:
        return found
    if override == "mpi":
        return found if found.needs_mpi else Launcher("an unknown launcher", 0, None, None, None)
    if override == "none" or (found.name == "srun" and _is_in_interactive_shell(environ)):
        return _NO_LAUNCHER
    return found


def _launcher_by_variables(environ: Mapping[str, str]) -> Launcher:
    found = []
    for name, *variables in _LAUNCHERS:
        rank, size, local_rank, local_size = (_number(environ.get(variable)) for variable in variables)
        if rank is not None and environ.get(_PROOFS.get(name, variables[0])) and _is_innermost(name, environ):
            if name == "srun":
                local_size = _tasks_on_node(environ)
                size = None if size == 1 and "SLURM_HET_SIZE" in environ else size  # other components may have more
            found.append(Launcher(name, rank, size, local_rank, local_size))
    if not found:
        return _NO_LAUNCHER
    first, last = found[0], found[-1]
    # Another launcher may start torchrun on each node. With one process each, its processes are ranks of that launcher.
    return last if last.name == "torchrun" and first.name != LOCAL and last.size != first.size else first


def _is_innermost(name: str, environ: Mapping[str, str]) -> bool:
    """False if the variables of this launcher, which are set, come from another one, or have been inherited."""
    if name == "mpiexec (PALS)":
        return any(map(environ.get, _ONLY_PALS)) or not any(map(environ.get, ("SLURM_STEP_ID", "FLUX_TASK_RANK")))
    if name == "srun" and "SLURM_HET_SIZE" not in environ:
        tasks = environ.get("SLURM_STEP_NUM_TASKS")
        has_same_size = tasks is None or environ.get("PMI_SIZE", tasks) == tasks
        return has_same_size and environ.get("PMIX_NAMESPACE", "slurm").startswith("slurm")
    return True


def _is_in_interactive_shell(environ: Mapping[str, str]) -> bool:
    """Whether this process is a command in the shell of salloc or of `srun --pty bash`, and not a task of the step.

    The variables of `srun -n 4 --pty bash` are those of `srun -n 4 --pty python`, and further steps inherit them.
    """
    if environ["SLURM_STEP_ID"] == _INTERACTIVE_STEP:
        return True
    return "SLURM_PTY_PORT" in environ and any(ancestor.is_interactive_shell for ancestor in ancestors())


def notes_on_override(environ: Mapping[str, str] = os.environ) -> list[str]:
    """A note if HPCTRAIN_LAUNCHER separates processes that were started together; SettingsError for a wrong value."""
    override = environ.get(_OVERRIDE, "")
    if override not in ("", "auto", "none", "mpi", "torch"):
        raise SettingsError(f'{_OVERRIDE}={override!r}: it must be "auto", "none" (a world of one), "mpi" or "torch"')
    found = detect_launcher({**environ, _OVERRIDE: "auto"})
    if override == "none" and found.needs_mpi and found.size != 1:
        return [f"{_OVERRIDE}=none: this process is a world of one, although {found.name} has started several"]
    return []


def chosen_library(environ: Mapping[str, str] = os.environ) -> str:
    """What HPCTRAIN_LAUNCHER demands for connecting the ranks: "mpi" or "torch"; empty if neither."""
    override = environ.get(_OVERRIDE, "")
    return override if override in ("mpi", "torch") else ""


def offers_pmi(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether srun has loaded a plug-in with which an MPI can start: pmi2, pmix or cray_shasta."""
    return any(name in environ for name in ("PMI_RANK", "PMIX_RANK", "PALS_RANKID"))


def launch_name(launcher: Launcher, environ: Mapping[str, str] = os.environ) -> str:
    """A file name that the ranks of this launch share, and no other running launch has; empty if there is none."""
    values = [environ.get(name, "") for name in _LAUNCH_IDS.get(launcher.name, ())]
    return re.sub(r"[^\w.-]", "_", "-".join(filter(None, values)))


def rendezvous_folder(environ: Mapping[str, str] = os.environ) -> str:
    """The user's choice of a folder in which ranks without MPI meet; empty if there is none."""
    return environ.get(RENDEZVOUS, "")


def shared_secret(environ: Mapping[str, str] = os.environ) -> bytes:
    """What the user has given to all ranks under torchrun; empty if there is none. Raises SettingsError."""
    secret = os.fsencode(environ.get(SHARED_SECRET, ""))
    if 0 < len(secret) < 32:
        raise SettingsError(f"{SHARED_SECRET} must have at least 32 characters: `openssl rand -hex 32` prints a value")
    return secret


def torchrun_store(environ: Mapping[str, str] = os.environ) -> tuple[str, int, bool]:
    """Its host and port, and whether torchrun itself serves it. Raises SettingsError."""
    host, port = environ.get("MASTER_ADDR"), _number(environ.get("MASTER_PORT"))
    if not host or port is None:
        raise SettingsError("this process has the variables of torchrun, but lacks MASTER_ADDR or MASTER_PORT")
    return host, port, environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def gloo_interface(environ: Mapping[str, str] = os.environ) -> str:
    """The network interfaces that the user has named for Gloo, with commas between them."""
    return environ.get(GLOO_INTERFACE, "")


@contextmanager
def gloo_variables(interface: str, environ: MutableMapping[str, str] = os.environ) -> Iterator[None]:
    """Context for creating our own groups of Gloo. A script's groups get the user's variables."""
    variables = {
        GLOO_INTERFACE: interface,
        "TORCH_GLOO_LAZY_INIT": "0",  # the first send to a rank would block until that rank receives
        "GLOO_ENABLE_RANK_AS_SEQUENCE_NUMBER": "1",  # else the address of each rank grows with the number of ranks
    }
    before = {name: environ[name] for name in variables if name in environ}
    environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del environ[name]
        environ.update(before)


def slurm_cores_per_rank(ranks: int, environ: Mapping[str, str] = os.environ) -> int:
    """The cores that the Slurm job has for each task; 0 if it names none, or has fewer tasks than `ranks`."""
    tasks = _number(environ.get("SLURM_NTASKS") or environ.get("SLURM_JOB_NUM_NODES")) or 0
    if tasks < ranks:
        return 0
    return _number(environ.get("SRUN_CPUS_PER_TASK") or environ.get("SLURM_CPUS_PER_TASK")) or 0


def for_launcher(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment for a launcher that this process starts: its ranks must not inherit the override "none"."""
    return {name: value for name, value in with_hash_seed(environ).items() if (name, value) != (_OVERRIDE, "none")}


def has_hash_seed(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether the user or hpctrain has chosen the seed of Python's hashes, which decides the order of a set."""
    return bool(environ.get(_HASH_SEED))


def hash_seed_variable(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """For each process that hpctrain starts: the user's seed, or else 0."""
    return {_HASH_SEED: environ.get(_HASH_SEED) or "0"}


def with_hash_seed(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment with that variable."""
    return {**environ, **hash_seed_variable(environ)}


def local_process(environ: Mapping[str, str] = os.environ) -> LocalProcess | None:
    """What `hpctrain.local` has told this process; None if another launcher started it, or none."""
    rank, size, memory = (_number(environ.get(name)) for name in (_LOCAL_RANK, _LOCAL_SIZE, _LOCAL_MEMORY))
    return None if rank is None or size is None or memory is None else LocalProcess(rank, size, memory)


def with_local_process(process: LocalProcess, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment with which `hpctrain.local` starts this process."""
    values = {_LOCAL_RANK: process.rank, _LOCAL_SIZE: process.size, _LOCAL_MEMORY: process.descriptor}
    return {**environ, **{name: str(value) for name, value in values.items()}}


def become_local_process(process: LocalProcess, environ: MutableMapping[str, str] = os.environ) -> None:
    """The same for a rank that is forked."""
    environ.update(with_local_process(process, {}))


def prepare(
    launcher: Launcher, threads: int = 0, environ: MutableMapping[str, str] = os.environ
) -> PreparedEnvironment:
    """Set the number of threads that NumPy and torch read when they load, unless the user has. Call it before that.

    `threads` is run.threads; 0: this rank's share of the cores. Ranks cannot communicate yet, so each divides the cores
    of the node by its ranks; `cores.share_of_cores` computes the exact share later.
    """
    variable = next((variable for name, variable, *_ in _LAUNCHERS if name == launcher.name), None)
    cores = cores_of_node((variable, str(launcher.rank)) if variable else None)
    own, ranks = len(usable_cores()), launcher.local_size or 1
    chosen = chosen_threads(threads, environ)
    used = chosen or max(1, min(own, cores // ranks))
    if threads:
        environ.update(dict.fromkeys(_THREADS, str(threads)))
    for name in _THREADS:
        environ.setdefault(name, str(used))
    return PreparedEnvironment(used, bool(chosen), cores, ranks > cores)


@contextmanager
def threads_for_imports(
    launcher: Launcher, threads: int = 0, environ: MutableMapping[str, str] = os.environ
) -> Iterator[None]:
    """`prepare` for imports ahead of the program, which must not take these variables for a choice of the user."""
    added = [name for name in _THREADS if name not in environ]
    prepare(launcher, threads, environ)
    try:
        yield
    finally:
        for name in added:
            del environ[name]


def prepare_mpi(launcher: Launcher, crowded: bool = False, environ: MutableMapping[str, str] = os.environ) -> None:
    """Set the defaults of `mpi_defaults`. Call it when the MPI library is loaded, before it starts."""
    on_one_node = launcher.size is not None and launcher.size == launcher.local_size
    environ.update(mpi_defaults.defaults_for(mpi_defaults.loaded_libmpi(), on_one_node, crowded, environ))


def leave_mpi_unstarted(environ: MutableMapping[str, str] = os.environ) -> None:
    """An import of mpi4py.MPI then does not call MPI_Init, whatever the script sets in `mpi4py.rc`."""
    environ["MPI4PY_RC_INITIALIZE"] = "false"


def chosen_threads(threads: int, environ: Mapping[str, str] = os.environ) -> int:
    """Threads of a rank set by the user: by run.threads, else by OMP_NUM_THREADS; 0 if not set."""
    return threads or _number(environ.get("OMP_NUM_THREADS")) or 0


def thread_variables(environ: Mapping[str, str] = os.environ) -> list[int]:
    """The numbers of threads that torch reads when it loads, the one that wins first; 0 for one that is not set."""
    return [_number(environ.get(name)) or 0 for name in ("MKL_NUM_THREADS", "OMP_NUM_THREADS")]


def remember_threads(threads: int, environ: MutableMapping[str, str] = os.environ) -> None:
    """Store the exact number of threads for later calls of `prepare`, in this process or a child."""
    environ.update(dict.fromkeys(_THREADS, str(threads)))


def recorded(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The variables that matter to a run and hold no secrets, of those that are set."""
    return {name: environ[name] for name in _RECORDED if name in environ}


def given_settings(environ: Mapping[str, str] = os.environ) -> list[str]:
    """The settings for a script with `Run` or `fit`: `section.key=value`, apart and quoted as in a shell."""
    try:
        return shlex.split(environ.get(SETTINGS, ""))
    except ValueError as error:
        raise SettingsError(f"{SETTINGS} cannot be read: {error}; write section.key=value as in a shell") from None


def rehearsal_file(environ: Mapping[str, str] = os.environ) -> str:
    """The file with the orders of `hpctrain rehearse`; empty outside of a rehearsal."""
    return environ.get(REHEARSAL, "")


def submitted_job_text(environ: MutableMapping[str, str] = os.environ) -> str | None:
    """The job file as it was when its batch script was written. Once: it is not that of a job that this one starts."""
    return environ.pop(JOB_TEXT, None)


def supervised(name: str, folder: os.PathLike[str], launch: int, memory: str) -> dict[str, str]:
    """The variables that the supervisor of this name gives to a launch; see `Supervision`."""
    return {LAUNCH: f"{name}/{launch}", _SUPERVISOR: os.fspath(folder), _NODE_MEMORY: memory}


def supervision_variables(environ: MutableMapping[str, str] = os.environ) -> tuple[str, int, str]:
    """Folder, launch and memory of `supervised`. Once: a program that a rank starts is not the supervised one."""
    launch = _number(environ.get(LAUNCH, "").rpartition("/")[2]) or 0
    return environ.pop(_SUPERVISOR, ""), launch, environ.get(_NODE_MEMORY, "")


def key_variables(environ: Mapping[str, str] = os.environ) -> list[str]:
    """A key file, a command that prints a key, and a key; empty if not set."""
    return [environ.get(name, "") for name in ("HPCTRAIN_KEY_FILE", "HPCTRAIN_KEY_COMMAND", "HPCTRAIN_KEY")]


def crypt4gh_passphrase(environ: Mapping[str, str] = os.environ) -> str:
    """That of a private key, in the variable that the program crypt4gh reads."""
    return environ.get("C4GH_PASSPHRASE", "")


def cxx_compiler(environ: Mapping[str, str] = os.environ) -> str:
    """The program with which `torch.compile` builds code for CPUs."""
    return environ.get("CXX", "g++")


def has_allocator_settings(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether the user has told glibc when to return freed memory; see mallopt(3)."""
    tunables, names = environ.get("GLIBC_TUNABLES", ""), ("mmap_max", "mmap_threshold", "trim_threshold")
    return any(f"MALLOC_{name.upper()}_" in environ or f"glibc.malloc.{name}=" in tunables for name in names)


def refuse_local_parts(argument: object, environ: Mapping[str, str] = os.environ) -> None:
    """Raise SettingsError for a loop that expects its rank's part of a model: its sums over ranks would be wrong."""
    if (argument or environ.get(_PARTS)) == "local":
        raise SettingsError(
            f"{'parts' if argument else _PARTS}=local is not supported: a loop sees the whole model on each rank. "
            "Remove the loop's sums of parameter counts and norms over ranks, and then this setting"
        )


def notes_on_compat(environ: Mapping[str, str] = os.environ) -> list[str]:
    """A note if HPCTRAIN_COMPAT is set. It is not refused, because the batch script of a stored run may export it."""
    if environ.get("HPCTRAIN_COMPAT"):
        return ["HPCTRAIN_COMPAT no longer has an effect: unset it. CHANGELOG.md says what to change in your program"]
    return []


def tuning_file(environ: Mapping[str, str] = os.environ) -> str:
    """The tuning file set for all jobs by a user or site; empty if there is none."""
    return environ.get(_TUNING, "")


def set_torchrun_variables(launcher: Launcher, environ: MutableMapping[str, str] = os.environ) -> None:
    """Set the variables that torchrun sets (RANK, LOCAL_RANK and so on) and scripts read, unless they are set already.

    A process without a launcher gets none, because some libraries only start further processes without them.
    """
    values = launcher.rank, launcher.size, launcher.local_rank, launcher.local_size
    for name, value in zip(_OF_TORCHRUN, values, strict=True):
        if launcher.launched and value is not None:
            environ.setdefault(name, str(value))


def set_variables(variables: Mapping[str, str], environ: MutableMapping[str, str] = os.environ) -> None:
    """Set those of torchrun for an unchanged script, and torchrun's default for errors of NCCL."""
    environ.update(variables)
    environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")


def visible_gpus(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The variables that limit the GPUs of this process."""
    return {name: value for name, value in recorded(environ).items() if name.endswith("_VISIBLE_DEVICES")}


def correct_slurm_variables(launcher: Launcher, environ: MutableMapping[str, str] = os.environ) -> None:
    """Make Slurm's variables describe this rank, if a launcher other than srun has started it in a Slurm job.

    Its ranks all inherit SLURM_PROCID=0 from the batch shell, and Lightning, Ignite and many scripts believe that.
    They prefer torchrun's variables themselves.
    """
    rank, size, local_rank, local_size = launcher.rank, launcher.size, launcher.local_rank, launcher.local_size
    if "SLURM_JOB_ID" not in environ or launcher.name in ("none", "srun", "torchrun") or size is None:
        return
    values = {"PROCID": rank, "NTASKS": size, "NPROCS": size, "LOCALID": local_rank}
    if local_size and local_rank is not None:
        hosts = expand_hosts(environ.get("SLURM_JOB_NODELIST", ""))
        here = socket.gethostname().partition(".")[0]
        node = hosts.index(here) if here in hosts else -((local_rank - rank) // local_size)  # else assume blocks
        values |= {"NTASKS_PER_NODE": local_size, "NODEID": 0 if size == local_size else node}
        if size % local_size == 0:
            values["NNODES"] = size // local_size
    environ.update({f"SLURM_{name}": str(value) for name, value in values.items() if value is not None})
    if size == local_size:  # libraries meet at the first node of the job, and the shell of salloc may be elsewhere
        environ.setdefault("MASTER_ADDR", "127.0.0.1")


def fix_cublas_workspace(environ: MutableMapping[str, str] = os.environ) -> None:
    """Choose one of the two workspaces with which cuBLAS repeats its bits. Call it before the first matrix product."""
    if environ.get("CUBLAS_WORKSPACE_CONFIG") != ":16:8":
        environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"


def set_cupy_tf32(is_on: bool, environ: MutableMapping[str, str] = os.environ) -> None:
    """CuPy reads the variable once: not when it is imported, but at the first product of float32 matrices."""
    environ["CUPY_TF32"] = str(int(is_on))


def is_cupy_tf32_on(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether the job or the user has set that variable."""
    return bool(_number(environ.get("CUPY_TF32")))


def prepare_wandb(environ: MutableMapping[str, str] = os.environ) -> dict[str, str]:
    """Turn off W&B's reports of its own errors, unless the user wants them; returns the user's names for the run."""
    environ.setdefault("WANDB_ERROR_REPORTING", "false")
    names = {"id": "WANDB_RUN_ID", "project": "WANDB_PROJECT", "name": "WANDB_NAME", "mode": "WANDB_MODE"}
    return {key: environ.get(name, "") for key, name in names.items()}


def prepare_mlflow(environ: MutableMapping[str, str] = os.environ) -> None:
    """Set the variables that MLflow reads, unless the user has set them. Call it before importing MLflow.

    They disable telemetry, limit retries if its server does not respond, and select a store in files, since databases
    are unreliable on shared file systems.
    """
    for name, value in _MLFLOW.items():
        environ.setdefault(name, value)


def horovod_timeline(environ: Mapping[str, str] = os.environ) -> tuple[str, bool]:
    """The settings of Horovod's timeline: its file (empty: none), and whether it marks cycles."""
    path = environ.get("HOROVOD_TIMELINE", "")
    return "" if path == "DYNAMIC" else path, environ.get("HOROVOD_TIMELINE_MARK_CYCLES", "0") not in ("", "0")


def is_set(name: str, environ: Mapping[str, str] = os.environ) -> bool:
    """Whether this process has the variable."""
    return name in environ


def poll_seconds(environ: Mapping[str, str] = os.environ) -> int:
    """The shortest time between two repeated queries to Slurm that the site profile allows; 0: any."""
    return _number(environ.get(POLL_SECONDS)) or 0


def seconds_after_warning(environ: Mapping[str, str] = os.environ) -> float:
    """The time that a job has left if it is asked to stop now; 0 if that is not known.

    Slurm sets the end time from 23.02 on, and does not update it when a limit is extended.
    """
    until_end = (_number(environ.get("SLURM_JOB_END_TIME")) or 0) - time.time()
    known = [seconds for seconds in (until_end, _number(environ.get(WARN_SECONDS)) or 0) if seconds > 0]
    return min(known, default=0.0)


def slurm_job_id(environ: Mapping[str, str] = os.environ) -> str | None:
    """The number of the Slurm job that this process is part of, if it is."""
    return environ.get("SLURM_JOB_ID")


def slurm_array_element(environ: Mapping[str, str] = os.environ) -> str | None:
    """The number of that job in its array, if it is part of one."""
    return environ.get("SLURM_ARRAY_TASK_ID")


def slurm_nodes(environ: Mapping[str, str] = os.environ) -> list[str]:
    """The nodes of that job."""
    return expand_hosts(environ.get("SLURM_JOB_NODELIST", ""))


def slurm_node(environ: Mapping[str, str] = os.environ) -> str:
    """Slurm's name of this node; empty outside of a batch script or a step."""
    return environ.get("SLURMD_NODENAME", "")


def sbatch_environment(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment for a new job. Inside another job it lacks that one's variables, which srun takes as options."""
    environ = {name: value for name, value in for_launcher(environ).items() if name in environ}  # the job sets its seed
    if slurm_job_id(environ) is None:
        return dict(environ)
    of_job = ("SLURM_", "SLURMD_", "PMI_", "PMIX_RANK", "PMIX_NAMESPACE", "PMIX_SERVER_", "PALS_")
    of_site = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT", "SLURM_ACCOUNT", "SLURM_HINT", "SLURM_MPI_TYPE")
    return {name: value for name, value in environ.items() if name.startswith(of_site) or not name.startswith(of_job)}


def submitted_files(environ: Mapping[str, str] = os.environ) -> str:
    """The file in which `submit` has recorded the code and settings of this job; empty outside of its batch script."""
    return environ.get("HPCTRAIN_SUBMITTED_FILES", "")


def slurm_restarts(environ: Mapping[str, str] = os.environ) -> int:
    """How often Slurm has started this job again, after a preemption or the loss of a node."""
    return _number(environ.get("SLURM_RESTART_COUNT")) or 0


def allocated_cores(environ: Mapping[str, str] = os.environ) -> int | None:
    """Cores that Slurm has allocated on a node, the fewest if nodes differ; None outside of an allocation.

    The shell of an allocation may run elsewhere, e.g. on a login node.
    """
    nodes = re.findall(r"(\d+)(?:\(x\d+\))?", environ.get("SLURM_JOB_CPUS_PER_NODE", ""))  # "72(x2),36"
    return min(map(int, nodes), default=None)


def slurm_memory_bytes(environ: Mapping[str, str] = os.environ) -> float:
    """The memory that Slurm has given to this run on this node, by any option for it; infinite if unknown."""
    by_cpus = (_number(environ.get("SLURM_MEM_PER_CPU")) or 0) * (_number(environ.get("SLURM_CPUS_ON_NODE")) or 0)
    by_gpus = (_number(environ.get("SLURM_MEM_PER_GPU")) or 0) * (_number(environ.get("SLURM_GPUS_ON_NODE")) or 0)
    mebibytes = by_gpus or _number(environ.get("SLURM_MEM_PER_NODE")) or by_cpus or float("inf")
    return mebibytes * 2**20 / runs_on_node(environ)


def runs_on_node(environ: Mapping[str, str] = os.environ) -> int:
    """How many runs of a sweep divide the memory of this node; 1 outside of a sweep."""
    return max(1, _number(environ.get(RUNS_ON_NODE)) or 1)


def job_has_gpus(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether this process is part of a Slurm job that pays for GPUs: by its batch script, or else by Slurm.

    Outside of `submit`, a user who hides all GPUs has chosen CPUs.
    """
    if JOB_GPUS in environ:
        return environ[JOB_GPUS] == "1"
    is_hidden = environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    return bool(_number(environ.get("SLURM_GPUS_ON_NODE"))) and not is_hidden


def job_gpus_variable(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """What the batch script says of that, for a launch that may not pass it on."""
    return {JOB_GPUS: environ[JOB_GPUS]} if JOB_GPUS in environ else {}


def without_launcher(environ: Mapping[str, str] = os.environ, *, transports: bool = False) -> dict[str, str]:
    """The environment for a child process that is not a rank of this job; with Open MPI's `transports`, or without."""
    kept = {
        name: value
        for name, value in environ.items()
        if not name.startswith(_LAUNCHER_PREFIXES) and name not in _OF_TORCHRUN
    }
    return kept if transports else kept | _ALONE


def root_may_run(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether Open MPI's mpirun would run for this user: root needs two variables for it."""
    return os.geteuid() != 0 or all(environ.get(name) == "1" for name in _ROOT)


def _number(text: str | None) -> int | None:
    """The integer at the beginning (OMP_NUM_THREADS may be "4,2"), None if there is none."""
    found = re.match(r"\d+", text or "")
    return int(found[0]) if found else None


def _tasks_on_node(environ: Mapping[str, str]) -> int | None:
    """The ranks that srun started on this node: entry SLURM_NODEID of a list like "4(x2),3"."""
    node = _number(environ.get("SLURM_NODEID"))
    for tasks, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get("SLURM_STEP_TASKS_PER_NODE", "")):
        if node is not None and node < int(times or 1):
            return int(tasks)
        node = None if node is None else node - int(times or 1)
    return None


@contextmanager
def seen_as_rank(rank: int, size: int) -> Iterator[None]:
    """Context in which Python code finds these values of RANK and WORLD_SIZE in `os.environ`."""
    variables = os.environ._data  # type: ignore[attr-defined]  # not by setenv: other threads may be in getenv
    before = {name: variables.get(name) for name in (b"RANK", b"WORLD_SIZE")}
    variables.update({b"RANK": b"%d" % rank, b"WORLD_SIZE": b"%d" % size})
    try:
        yield
    finally:
        for name, value in before.items():
            variables.pop(name, None)
            variables.update({} if value is None else {name: value})
