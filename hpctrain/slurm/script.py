"""Batch script of a training job: a pure function of the requested resources and the site.

Users can read, edit and keep the script. `slurm/train.sbatch` in the repository is the script for a plain Slurm without
a particular job.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath

from hpctrain.errors import InputError, Preempted
from hpctrain.launch.command import LAUNCHERS, MAPPING_POLICY, is_srun, launch_command
from hpctrain.launch.environment import JOB_GPUS, POLL_SECONDS, WARN_SECONDS
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import present_umask
from hpctrain.slurm.account import Account
from hpctrain.slurm.options import directives, has_option
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site
from hpctrain.slurm.snapshot_hook import HOOK_FOLDER
from hpctrain.slurm.template import filled, quoted
from hpctrain.slurm.user_shell import OWN_SHELL, has_user_shell, python_in_path, user_shell

CHAIN_PREFIX = ".chain-"
"""With the number of the first job, the name of a `chain_file`. It lies beside the log."""

_RANKS_OF_MPIRUN = '"${SLURM_NTASKS:-$SLURM_JOB_NUM_NODES}"'
# Since Slurm 22.05 srun does not take over the cores that sbatch was asked for.
_CORES_OF_SRUN = "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}"
_GPUS_OF_CONTAINER = '"$([ -e /dev/kfd ] && [ ! -e /dev/nvidiactl ] && echo --rocm || echo --nv)"'
# These imply a cgroup for each task, in which NCCL and MPI cannot reach the GPUs of other ranks.
_GPUS_PER_TASK = r"--gpus-per-task|--ntasks-per-gpu|--tres-per-task[= ]\S*gpu"
_GPU_BINDING = r"--gpu-bind|--tres-bind|allow-task-sharing"
# The network interface for TCP in Open MPI, libfabric (MPICH, Intel MPI), NCCL and Gloo.
_INTERFACES = ("OMPI_MCA_btl_tcp_if_include", "FI_TCP_IFACE", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME")
_SPREAD = (
    "# A variable of the submitting shell, for tests with more ranks than cores, would keep all ranks on one node.",
    f'[ "${MAPPING_POLICY}" != :oversubscribe ] || unset {MAPPING_POLICY}',
)
_IN_THIS_JOB = (
    "# Ranks get this environment, also after sbatch --export=NONE. Slurm's commands mean this cluster.",
    "export SLURM_EXPORT_ENV=ALL",
    "unset SLURM_CLUSTERS",
)
# Slurm's pmi2 plugin reads 1024 bytes of a PMI-1 line, key included (`handle_pmi1_cmd`). MPICH sends 4096 bytes as its
# UCX address, mostly leftovers of the heap, with runs of zeros shortened (`MPIDI_UCX_comm_addr_exchange`). So MPI_Init
# fails now and then, with "value not properly terminated in client request" (Slurm 22.05.8, MPICH 5.0.2). UCX_TLS and a
# second start do not cure it, and the wheel refuses MPIR_CVAR_PMI_VERSION=2. mpirun works with UCX, but its ranks
# cannot save when Slurm preempts with only a GraceTime.
# libfabric's provider "sockets" is deprecated, but MPICH would prefer it to "tcp".
_SHORT_ADDRESSES = """\
# Slurm's pmi2 plugin cuts lines after 1024 bytes. With UCX, unlike libfabric, MPICH may send longer ones.
if [ "$SLURM_JOB_NUM_NODES" -gt 1 ] && [ -z "$MPIR_CVAR_CH4_NETMOD" ] &&
    {mpichversion} 2>/dev/null | grep -q '^MPICH Device:.*ucx.*ofi'; then
    export MPIR_CVAR_CH4_NETMOD=ofi FI_PROVIDER=${{FI_PROVIDER:-^sockets}}
    echo "train.sbatch: MPICH uses libfabric, as UCX can fail under pmi2; MPIR_CVAR_CH4_NETMOD=ucx keeps UCX" >&2
fi"""
_PMI_LIBRARY = """\
# Intel MPI needs Slurm's PMI-2 library under srun. Other MPIs ignore the variable.
slurm_root=$(dirname -- "$(realpath -- "$(command -v srun)")")/..
for library in "$slurm_root"/{lib64,lib,lib/*-linux-gnu}/{,slurm/,slurmpmi/}libpmi2.so{,.0}; do
    [ -z "$I_MPI_PMI_LIBRARY" ] && [ -e "$library" ] && export I_MPI_PMI_LIBRARY=$library
done"""
_CONTAINER_PROGRAM = """\
if ! container=$(command -v apptainer || command -v singularity); then
    echo "train.sbatch: neither apptainer nor singularity is found: add its module to the site profile" >&2
    exit 2
fi"""
_BIND_JOB_DIR = """\
[ "$PWD" = "$(pwd -P)" ] || enter+=(--bind "$PWD")
bound_dir=$(realpath -ms -- "$job_dir") # --bind cannot name a folder with a comma or a colon
[[ $bound_dir = "$(pwd -P)"/* || $bound_dir = *[,:]* ]] || enter+=(--bind "$bound_dir")
for cache in ${HF_HOME:+"$HF_HOME"} ${HF_HUB_CACHE:+"$HF_HUB_CACHE"} ${TORCH_HOME:+"$TORCH_HOME"}; do
    mkdir -p -- "$cache" && enter+=(--bind "$cache")
done"""
_REQUEUE = """\
start_again() {
    echo "train.sbatch: requeuing the job $1" >&2
    scontrol requeue "$job" && return
    echo "train.sbatch: Slurm refuses to requeue the job; where a site forbids that, submit with --chain N" >&2
    false
}"""
_RUN_SETUP = """\
trap 'ended=$?{end_chain}; end_setup $ended' EXIT
run_setup "$@" || {{ requeue_if_due; exit "$code"; }}
PATH+=:$(import_environment; echo "$PATH") # a module may provide Slurm's commands
# A relative run directory lies in the folder that setup has chosen. By the link, the next start knows it earlier.
if [[ $job_dir = "$own_dir" && $job_dir != /* && ! -e $job_dir ]] &&
    [ "$(realpath -m -- "${{job_dir%/*}}")" != "$(realpath -m -- "$user_folder/${{job_dir%/*}}")" ]; then
    ln -sfT -- "$user_folder/$job_dir" "$job_dir" 2>/dev/null
fi
cd -- "$user_folder" || exit"""


def job_dir(batch: SlurmResources, site: Site, job_id: str) -> Path:
    """The directory of a submitted job, as its script has it; the elements of an array have theirs below it."""
    asked = [setting.removeprefix("run.dir=") for setting in batch.overrides if setting.startswith("run.dir=")]
    return Path(asked[-1]) if asked else _runs(site) / batch.name / f"slurm-{job_id}"


def code_dir(job_dir: Path, submission: int = 1) -> Path:
    """Directory of the code snapshot of a job. Each submission has its own: an earlier job may still be running."""
    first = RunDir(job_dir).code
    return first if submission == 1 else first / f"submission-{submission}"


def record_file(batch: SlurmResources, site: Site, first_job: str) -> Path:
    """The record of the files that a job reads without a snapshot, as they were at its submission."""
    return _runs(site) / batch.name / f".submitted-{first_job}"


def chain_file(batch: SlurmResources, site: Site, first_job: str) -> Path:
    """The file that lists the jobs of a chain while its run goes on."""
    return _runs(site) / batch.name / f"{CHAIN_PREFIX}{first_job}"


def log_pattern(name: str, array: str, site: Site) -> Path:
    """Where the log of a job goes, with %j for its number; %A and %a for those of an array and its element."""
    return _runs(site) / name / ("slurm-%A_%a.log" if array else "slurm-%j.log")


def render(batch: SlurmResources, site: Site) -> str:
    """The text of the batch script. Raises InputError for options that sbatch does not accept; see `directives`.

    All values are quoted for the shell or sbatch, except `setup`, `enter` and `python` of the site, which are shell
    code.
    """
    spares = f"ranks=$((ranks * (SLURM_JOB_NUM_NODES - {batch.spare_nodes}) / SLURM_JOB_NUM_NODES))"
    end_chain = "; end_chain" if batch.chain else ""
    blocks = {
        "DIRECTIVES": directives(batch, site),
        "OWN_SHELL": _paragraph(OWN_SHELL),
        "LOG": _paragraph([*(_open_log(batch, site) if batch.opens_log else ()), *_users_umask(batch)]),
        "ARGUMENTS": _paragraph([*_job_text(batch), *_arguments(batch)]),
        "CHAIN": _paragraph(_chain(batch, site)) if batch.chain else [],
        "SNAPSHOT": _snapshot(batch, site) if batch.snapshot else [],
        "START_AGAIN": [filled("chain.sbatch.in", {}, {}).removesuffix("\n") if batch.chain else _REQUEUE],
        "BEFORE_SETUP": _paragraph([*(["join_chain"] if batch.chain else []), *batch.before_setup]),
        "SETUP": [],
        "IMPORT": [],
        "ENVIRONMENT": environment(batch, site),
        "INTERPRETER": _interpreter(batch, site),
        "LAUNCHER": _launcher_array(batch, site),
        "SPARES": [spares] if batch.spare_nodes else [],
        "FUNCTIONS": [],
    }
    if has_user_shell(site):
        definitions = user_shell(batch, site, after=[*_expansions(site)])
        blocks["SETUP"] = _paragraph([*definitions, _RUN_SETUP.format(end_chain=end_chain)])
        blocks["IMPORT"] = ["import_environment", 'eval "$user_variables"']
        blocks["FUNCTIONS"] = ['eval "$user_functions" 2>/dev/null']
    words = {
        "RUNS": quoted(str(_runs(site))),
        "JOB": "$first_job" if batch.chain else "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}",
        "FIRST_JOB": "$first_job" if batch.chain else "$job",
        "END_CHAIN": end_chain,
        "SUPERVISOR": " ".join(_supervisor(batch, site)),
        "SCRIPT": f" -- python {_script(batch)}" if batch.script else "",
        "JOB_FILE": "" if batch.script else "[JOB.toml] ",
        "PREEMPTED": str(Preempted.exit_code),
    }
    text = filled("train.sbatch.in", blocks, words)
    if "\0" in text:
        raise InputError("a batch script cannot contain a NUL character, but a setting or the site profile does")
    return text


def _open_log(batch: SlurmResources, site: Site) -> Iterator[str]:
    path = PurePath(batch.log)
    folder, name = quoted(str(path.parent)), path.name
    for pattern, variable in {"%j": "JOB_ID", "%A": "ARRAY_JOB_ID", "%a": "ARRAY_TASK_ID"}.items():
        name = name.replace(pattern, f"${{SLURM_{variable}}}")
    errors = "" if has_option(site, "--error", "-e") else " 2>&1"
    yield "# This Slurm would fail the job if the folder of its log were purged while it waits."
    yield f'mkdir -p -- {folder} && exec >>{folder}/"{name}"{errors} || exit 1'


def _users_umask(batch: SlurmResources) -> Iterator[str]:
    if batch.access.is_too_open(Path(batch.log).parent):
        yield "# The umask of sbatch has made the log as private as the data. Your own files get your usual umask."
        yield f"umask {present_umask():03o}"


def environment(batch: SlurmResources, site: Site) -> Iterator[str]:
    """Lines of shell, after the user's set-up, that make the job's Python and mpirun available."""
    name, *options = site.launcher_words
    if name == "mpirun":
        yield from _SPREAD
    yield from python_in_path(batch)
    if batch.snapshot:
        yield f"export PYTHONPATH=$code_snapshot/{HOOK_FOLDER}${{PYTHONPATH:+:$PYTHONPATH}}"
    yield from _job_gpus(Account.of(batch, site))
    yield from (f"export {variable}={quoted(site.interface)}" for variable in _INTERFACES if site.interface)
    if site.poll_seconds:
        yield f"export {POLL_SECONDS}={site.poll_seconds}"
    yield from _IN_THIS_JOB
    # A plain srun takes the site's MpiDefault, which may be pmi2.
    plugins = re.findall(r"--mpi[= ](\S+)", " ".join([*LAUNCHERS[name], *options]))
    if batch.container:
        yield _CONTAINER_PROGRAM
    if name == "mpirun" or plugins[-1:] not in ([], ["pmi2"]) or site.enter:
        return
    if batch.container:
        yield _SHORT_ADDRESSES.format(mpichversion=f'"$container" exec {quoted(batch.container)} mpichversion')
    else:
        yield _SHORT_ADDRESSES.format(mpichversion="mpichversion")
        yield _PMI_LIBRARY  # which a container would not see


def _job_gpus(account: Account) -> Iterator[str]:
    """Slurm's own variables lack GPUs that come with the nodes, and may count some that nobody has asked for."""
    if account.has_gpus:
        yield f"export {JOB_GPUS}=1 # the ranks end if they find none"
    elif account.is_exclusive:
        yield f"export {JOB_GPUS}=0 # even if its nodes have some"
    else:
        yield f"unset {JOB_GPUS} # of another job, from which this one may have been submitted"


def _chain(batch: SlurmResources, site: Site) -> Iterator[str]:
    yield f"# Job {batch.chain_position + 1} of a chain of {batch.chain}, each of which continues the one before it."
    yield f"first_job={batch.first_job or '$SLURM_JOB_ID'} position={batch.chain_position} length={batch.chain}"
    yield f"chain={quoted(str(chain_file(batch, site, '')))}$first_job is_continued=''"


def _expansions(site: Site) -> Iterator[str]:
    """Lines for the user's shell, because these keys may name its variables."""
    if site.names_python:
        yield "set -u # a variable that is not set would drop a word"
        yield f"hpctrain_enter=({site.enter})"
        yield f"hpctrain_python=({site.python or 'python'})"


def _interpreter(batch: SlurmResources, site: Site) -> Iterator[str]:
    """Lines that set the arrays `enter` and `python`, if the job has them."""
    if batch.container:
        gpus = [_GPUS_OF_CONTAINER] if Account.of(batch, site).has_gpus else []
        yield " ".join(['enter=("$container" exec', *gpus, '--bind "$(pwd -P)")'])
        yield from (f"[ -e {folder} ] && enter+=(--bind {folder})" for folder in map(quoted, batch.binds))
        yield _BIND_JOB_DIR
        yield f"enter+=({quoted(batch.container)})"
    if not site.names_python:
        return
    if site.enter:
        yield 'enter=("${hpctrain_enter[@]}")'
    yield 'python=("${hpctrain_python[@]}")'
    if not (site.enter or batch.container):
        yield "[[ ${python[0]} != */* ]] || export PATH=${python[0]%/*}:$PATH # for its mpirun and other programs"


def _launcher_array(batch: SlurmResources, site: Site) -> Iterator[str]:
    yield f"launcher=({' '.join(launcher(batch, site, with_ranks=False))})"
    if site.has_default_launcher and site.launcher_words == ["mpirun"]:
        srun = " ".join(launcher(batch, site.model_copy(update={"launcher": "srun"}), with_ranks=False))
        yield f"command -v mpirun >/dev/null || launcher=({srun}) # without MPI, torch connects the ranks"


def _job_text(batch: SlurmResources) -> Iterator[str]:
    if batch.job_text is None:
        yield "unset HPCTRAIN_JOB_TEXT # of another job, from which this one may have been submitted"
        return
    yield "# The job file as it was when this script was written. Without the variable, each start reads the file."
    yield "job_lines=("
    yield from (f"    {quoted(line)}" for line in batch.job_text.removesuffix("\n").split("\n"))
    yield ")"
    yield r"""printf -v HPCTRAIN_JOB_TEXT '%s\n' "${job_lines[@]}" && export HPCTRAIN_JOB_TEXT"""


def _arguments(batch: SlurmResources) -> Iterator[str]:
    given = [*([_program(batch.job, batch)] if batch.job else []), *batch.overrides]
    if batch.script:
        yield f"export {WARN_SECONDS}={batch.signal_seconds} # as in --signal: a script may use them for its next save"
    if given:
        yield f'set -- {quoted(*given)} "$@"'


def _supervisor(batch: SlurmResources, site: Site) -> Iterator[str]:
    """The parts of its command, up to the job."""
    python = PurePath(batch.python).name
    yield quoted(batch.host_python or python)
    yield "-m hpctrain.sweep" if batch.sweep else "-m hpctrain.supervise"
    yield '--ranks "$ranks" --launcher "$(quote "${launcher[@]}")"'
    if site.enter or batch.container:
        yield '--enter "$(quote "${enter[@]}")"'
    options = [f'"$code_snapshot/{HOOK_FOLDER}/sitecustomize.py"'] if batch.snapshot else []
    if site.names_python:
        yield " ".join(['--python "$(quote "${python[@]}"', *options]) + ')"'
    elif batch.snapshot:
        yield f'--python "$(quote {quoted(python)} {options[0]})"'
    elif not batch.sweep:
        yield quoted("--python", shlex.quote(python))
    if batch.sweep:
        yield quoted(*batch.sweep)
    yield from [f"--spare-nodes {batch.spare_nodes}"] if batch.spare_nodes else []
    yield from [f"--min-ranks {batch.min_ranks}"] if batch.min_ranks else []
    yield from [f"--restarts {batch.restarts}"] if batch.restarts is not None else []
    yield from ["--standby"] if batch.standby else []


def _script(batch: SlurmResources) -> str:
    """The arguments of Python for a user's script."""
    script = batch.script
    if script is None:
        return ""
    if script.is_module:
        return quoted(*script.words)
    return quoted(*script.options, _program(script.target, batch), *script.arguments)


def _program(path: str, batch: SlurmResources) -> str:
    """The path of a script or job file. A frozen one is meant even after a `cd` in the set-up."""
    return str(Path(path).absolute()) if batch.snapshot else path


def _snapshot(batch: SlurmResources, site: Site) -> Iterator[str]:
    place = job_dir(batch, site, "").absolute()
    if ":" in str(place):
        raise InputError(f"--snapshot cannot use {place}: PYTHONPATH does not support folders with a colon")
    folder = code_dir(Path("$job_dir"), batch.submission)
    yield f'code_snapshot=$(realpath -e -- "{folder}") || exit 2 # as it was when the job was submitted'


def launcher(batch: SlurmResources, site: Site, *, with_ranks: bool = True) -> Iterator[str]:
    """The parts of the command that starts the ranks, inside the job. A supervisor adds their number itself."""
    words = site.launcher_words
    ranks = _RANKS_OF_MPIRUN if with_ranks and not is_srun(words) else ""
    srun_options = [_CORES_OF_SRUN]
    given = " ".join([*site.options, site.launcher])
    if re.search(_GPUS_PER_TASK, given) and not re.search(_GPU_BINDING, given):
        srun_options.append("--gpu-bind=none")
    yield from launch_command(
        words, ranks, has_threads=batch.cores_per_rank > 1, srun_options=srun_options, quote=quoted
    )


def _paragraph(lines: Iterable[str]) -> list[str]:
    """The lines followed by an empty one; nothing if there are none."""
    written = list(lines)
    return [*written, ""] if written else []


def _runs(site: Site) -> Path:
    return Path(site.scratch) / "runs"
