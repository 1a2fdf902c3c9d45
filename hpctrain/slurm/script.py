"""Batch script of a training job: a pure function of the requested resources and the site.

Users can read, edit and keep the script. `slurm/train.sbatch` in the repository is the script for a plain Slurm without
a particular job.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from importlib import resources
from pathlib import Path, PurePath

from hpctrain.base.printable import shell_line
from hpctrain.errors import InputError, Preempted
from hpctrain.launch.command import LAUNCHERS, MAPPING_POLICY, is_srun, launch_command
from hpctrain.launch.environment import POLL_SECONDS, WARN_SECONDS, compat_variable
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site
from hpctrain.slurm.snapshot import place_in_snapshot

_RANKS_OF_MPIRUN = '"${SLURM_NTASKS:-$SLURM_JOB_NUM_NODES}"'
# Since Slurm 22.05 srun does not take over the cores that sbatch was asked for.
_CORES_OF_SRUN = "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}"
_GPUS_OF_CONTAINER = '"$([ -e /dev/kfd ] && [ ! -e /dev/nvidiactl ] && echo --rocm || echo --nv)"'
# These imply a cgroup for each task, in which NCCL and MPI cannot reach the GPUs of other ranks.
_GPUS_PER_TASK = r"--gpus-per-task|--ntasks-per-gpu|--tres-per-task[= ]\S*gpu"
_ANY_GPUS = rf"{_GPUS_PER_TASK}|--gpus|--gres[= ]\S*gpu|(^| )-G"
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
# Options of sbatch that `--option` must not set, and the options of hpctrain.submit that do.
_SAID_ELSEWHERE = {
    r"--job-name\b|-J": "run.name=...",
    r"--array\b|-a": "--array",
    r"--output\b|-o": "scratch in the profile of the site",
    r"--chdir\b|-D": "the directory in which you submit",
}
CORE_OPTIONS = ("--cpus-per-task", "-c", "--cpus-per-gpu", "--tres-per-task")
MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
# sbatch takes only one option of each group.
_EXCLUSIVE = (
    MEMORY_OPTIONS,
    ("--cpus-per-task", "--cpus-per-gpu"),
    ("-c", "--cpus-per-gpu"),
    ("--core-spec", "--thread-spec"),
    ("-S", "--thread-spec"),
)
_HINTS = {1: "nomultithread", 2: "multithread"}  # number of hardware threads per core


def job_dir(batch: SlurmResources, site: Site, job_id: str) -> Path:
    """The directory of a submitted job, as its script has it; the elements of an array have theirs below it."""
    asked = [setting.removeprefix("run.dir=") for setting in batch.overrides if setting.startswith("run.dir=")]
    return Path(asked[-1]) if asked else _runs(site) / batch.name / f"slurm-{job_id}"


def code_dir(job_dir: Path) -> Path:
    """Directory of the code snapshot of a job."""
    return RunDir(job_dir).code


def chain_file(batch: SlurmResources, site: Site, first_job: str) -> Path:
    """The file that lists the jobs of a chain while its run goes on."""
    return _runs(site) / batch.name / f".chain-{first_job}"


def log_pattern(name: str, array: str, site: Site) -> Path:
    """Where the log of a job goes, with %j for its number; %A and %a for those of an array and its element."""
    return _runs(site) / name / ("slurm-%A_%a.log" if array else "slurm-%j.log")


def render(batch: SlurmResources, site: Site) -> str:
    """The text of the batch script. Raises InputError for options that sbatch does not accept; see `directives`.

    Placeholders of the template are replaced once, not recursively. All values are quoted for the shell or sbatch,
    except `setup`, `enter` and `python` of the site, which are shell code.
    """
    spares = f"ranks=$((ranks * (SLURM_JOB_NUM_NODES - {batch.spare_nodes}) / SLURM_JOB_NUM_NODES))"
    blocks = {
        "SPARES": [spares] if batch.spare_nodes else [],
        "DIRECTIVES": directives(batch, site),
        "LOG": _paragraph(_open_log(batch, site)) if batch.opens_log else [],
        "START_AGAIN": _paragraph(_chain(batch, site) if batch.chain else [_REQUEUE]),
        "INTERPRETER": _interpreter(batch, site),
        "LAUNCHER": _launcher_array(batch, site),
        "ENVIRONMENT": _paragraph(environment(batch, site)),
        "ARGUMENTS": _paragraph([*_job_text(batch), *_arguments(batch)]),
        "SNAPSHOT": _snapshot(batch, site) if batch.snapshot else [],
    }
    filled = {
        **{f"@{name}@\n": "".join(f"{line}\n" for line in lines) for name, lines in blocks.items()},
        "@LOGIN@": " -l" if site.modules else "",  # in a batch shell the command `module` may be undefined
        "@RUNS@": quoted(str(_runs(site))),
        "@JOB@": "$first_job" if batch.chain else "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}",
        "@FIRST_JOB@": "$first_job" if batch.chain else "$job",
        "@END_CHAIN@": "; end_chain" if batch.chain else "",
        "@SUPERVISOR@": " ".join(_supervisor(batch, site)),
        "@SCRIPT@": f" -- python {_script(batch)}" if batch.script else "",
        "@JOB_FILE@": "" if batch.script else "[JOB.toml] ",
        "@PREEMPTED@": str(Preempted.exit_code),
    }
    text = re.sub("|".join(filled), lambda found: filled[found[0]], _template("train.sbatch.in"))
    if "\0" in text:
        raise InputError("a batch script cannot contain a NUL character, but a setting or the site profile does")
    return text


def _template(name: str) -> str:
    return (resources.files(__package__) / name).read_text(encoding="utf-8")


def quoted(*words: str) -> str:
    """These words, quoted for the shell. On one line, because sbatch searches the beginning of lines for directives."""
    return shell_line(words).replace("\n", "'$'\\n''")


def directives(batch: SlurmResources, site: Site) -> list[str]:
    """The lines for sbatch.

    Raises InputError for an option of several lines, which would end them; for one that is none, or two at once; and
    for a log in a folder whose name Slurm reads otherwise.
    """
    return [f"#SBATCH {_directive(option)}" for option in _options(batch, site)]


def sbatch_arguments(batch: SlurmResources, site: Site) -> list[str]:
    """The directives as a command line, which takes precedence over variables such as SBATCH_ACCOUNT; they do not."""
    arguments = []
    for option in _options(batch, site):
        name, between, value = _split(option)
        arguments += [name, value] if between.isspace() and value else [f"{name}{between.strip()}{value}"]
    return arguments


def last_option(batch: SlurmResources, site: Site, *names: str) -> str:
    """The value that sbatch gets for the option of these names, e.g. "--partition" and "-p"; empty if there is none."""
    values = [value for name, _, value in map(_split, _options(batch, site)) if name in names]
    return values[-1] if values else ""


def has_option(site: Site, *names: str) -> bool:
    """Whether the site or the user gives sbatch an option of one of these names."""
    return any(_split(option)[0] in names for option in site.options)


def requests_gpus(batch: SlurmResources, site: Site) -> bool:
    """Whether the job does, in any of Slurm's ways."""
    return bool(batch.gpus_per_node or re.search(_ANY_GPUS, _given_options(site)))


def _refuse_conflicts(batch: SlurmResources, site: Site) -> None:
    """Raise InputError for options that sbatch forbids beside each other, or beside those of the script."""
    for group in _EXCLUSIVE:
        given = [name for name in group if has_option(site, name)]
        if len(given) > 1:
            raise InputError(f"sbatch forbids {' beside '.join(given)}: keep one, in --option or the site's options")
    for name in ("--ntasks-per-gpu", "--ntasks-per-tres"):
        if batch.ranks_per_node and has_option(site, name):
            raise InputError(
                f"sbatch forbids {name} beside the script's --ntasks-per-node={batch.ranks_per_node}: omit it, and use "
                "--ranks-per-node, whose default is one rank for each of --gpus-per-node"
            )
    if batch.cores_per_rank and has_option(site, "--cpus-per-gpu"):
        raise InputError(
            f"sbatch forbids --cpus-per-gpu beside the script's --cpus-per-task ({batch.cores_per_rank} cores for each "
            "rank): omit it, and use --cores-per-rank"
        )


def _options(batch: SlurmResources, site: Site) -> Iterator[str]:
    """The given options for sbatch."""
    gpus = ""
    if batch.gpus_per_node and not has_option(site, "--gpus-per-node"):  # newer Slurms refuse it beside --gres
        gpus = ":".join([*filter(None, [site.gpu_type]), str(batch.gpus_per_node)])
    gres = f"gpu:{gpus}" if gpus and site.gpu_request == "gres" else ""
    said = {
        "job-name": batch.name,
        "partition": site.partition,
        "account": site.account,
        "nodes": batch.nodes + batch.spare_nodes,
        "ntasks-per-node": batch.ranks_per_node,
        "cpus-per-task": batch.cores_per_rank * (site.threads_per_core or 1),
        "hint": _HINTS.get(site.threads_per_core),
        "gres": gres,
        "gpus-per-node": gpus if site.gpu_request == "gpus-per-node" else "",
        "mem": batch.memory,
        "time": batch.time,
        "array": batch.array,
        "dependency": batch.dependency,
        "output": "/dev/null" if batch.opens_log else batch.log and _output(batch.log),
        "mail-user": batch.mail,
        "mail-type": batch.mail and "END,FAIL,REQUEUE",
    }
    yield from (f"--{name}={value}" for name, value in said.items() if value)
    if batch.may_outlive_a_node:
        yield "--no-kill"  # else Slurm requeues the job; see supervise/sentinel.py for the node of the script
    _refuse_conflicts(batch, site)
    for option in site.options:
        for name, instead in _SAID_ELSEWHERE.items():
            if re.match(name, option):
                raise InputError(f'"{option}": the run directory and the log depend on it, so set it with {instead}')
        yield option
    other_gres = [value for name, _, value in map(_split, site.options) if name == "--gres"]
    if gres and other_gres and "gpu" not in other_gres[-1]:
        yield f"--gres={gres},{other_gres[-1]}"  # sbatch takes only the last
    # B: sends the signal only to this shell. Under mpirun the other processes include daemons, which a signal would
    # end.
    yield f"--signal=B:USR1@{batch.signal_seconds}"
    if "--no-requeue" not in site.options:
        yield "--no-requeue" if batch.chain else "--requeue"
    yield "--open-mode=append"


def _split(option: str) -> tuple[str, str, str]:
    """The name of an option for sbatch, what separates its value, and the value."""
    if "\n" in option:
        raise InputError(f"an option for sbatch must be one line, but {option!r} has several")
    found = re.fullmatch(r"(-\w|--\w[\w-]*+)(=| *+(?!--))(.*)", option)
    if not found:
        raise InputError(f'"{option}" is not an option for sbatch: write one at a time, e.g. --qos=high')
    return found[1], found[2], found[3]


def _directive(option: str) -> str:
    """An option in the syntax of sbatch directives: in quotes, in which a backslash escapes only quotes and itself."""
    name, between, value = _split(option)
    if re.fullmatch(r"[\w%+,./:=@-]*", value):
        return option
    escaped = re.sub(r'["\\]', r"\\\g<0>", value)
    return f'{name}{between}"{escaped}"'


def _output(log: str) -> str:
    """The path of a log in Slurm's syntax: a % in the name of its folder has no special meaning."""
    path = PurePath(log)
    if "\\" in log:
        raise InputError(f"Slurm cannot write a log to {path.parent}: choose a folder without a backslash in its name")
    return str(PurePath(str(path.parent).replace("%", "%%"), path.name))


def _open_log(batch: SlurmResources, site: Site) -> Iterator[str]:
    path = PurePath(batch.log)
    folder, name = quoted(str(path.parent)), path.name
    for pattern, variable in {"%j": "JOB_ID", "%A": "ARRAY_JOB_ID", "%a": "ARRAY_TASK_ID"}.items():
        name = name.replace(pattern, f"${{SLURM_{variable}}}")
    errors = "" if has_option(site, "--error", "-e") else " 2>&1"
    yield "# This Slurm would fail the job if the folder of its log were purged while it waits."
    yield f'mkdir -p -- {folder} && exec >>{folder}/"{name}"{errors} || exit 1'


def environment(batch: SlurmResources, site: Site) -> Iterator[str]:
    """Lines of shell that make the job's Python and mpirun available."""
    name, *options = site.launcher_words
    if name == "mpirun":
        yield from _SPREAD
    if site.modules:
        yield f"module load {quoted(*site.modules)}"
    yield from site.setup
    folder = PurePath(batch.python).parent
    if folder != PurePath("."):
        yield f"export PATH={quoted(str(folder))}:$PATH # the Python that has checked this job, and its mpirun"
    yield from (f"export {variable}={quoted(site.interface)}" for variable in _INTERFACES if site.interface)
    if site.poll_seconds:
        yield f"export {POLL_SECONDS}={site.poll_seconds}"
    yield from (f"export {name}={value}" for name, value in compat_variable().items())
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


def _chain(batch: SlurmResources, site: Site) -> Iterator[str]:
    yield f"# Job {batch.chain_position + 1} of a chain of {batch.chain}, each of which continues the one before it."
    yield f"first_job={batch.first_job or '$SLURM_JOB_ID'} position={batch.chain_position} length={batch.chain}"
    yield f"chain={quoted(str(chain_file(batch, site, '')))}$first_job"
    yield _template("chain.sbatch.in").removesuffix("\n")


def _interpreter(batch: SlurmResources, site: Site) -> Iterator[str]:
    """Lines that set the arrays `enter` and `python`, if the job has them."""
    if batch.container:
        gpus = [_GPUS_OF_CONTAINER] if requests_gpus(batch, site) else []
        yield " ".join(['enter=("$container" exec', *gpus, '--bind "$(pwd -P)")'])
        yield from (f"[ -e {folder} ] && enter+=(--bind {folder})" for folder in map(quoted, batch.binds))
        yield _BIND_JOB_DIR
        yield f"enter+=({quoted(batch.container)})"
    if not site.names_python:
        return
    yield "set -u # a variable that is not set would drop a word"
    if site.enter:
        yield f"enter=({site.enter})"
    yield f"python=({site.python or 'python'})"
    yield "set +u"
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
    given = [*([batch.job] if batch.job and not batch.snapshot else []), *batch.overrides]
    if batch.script:
        yield f"export {WARN_SECONDS}={batch.signal_seconds} # as in --signal: a script may use them for its next save"
    if given:
        yield f'set -- {quoted(*given)} "$@"'


def _supervisor(batch: SlurmResources, site: Site) -> Iterator[str]:
    """The parts of its command, up to the job."""
    python = PurePath(batch.python).name
    yield quoted(batch.host_python or python)
    # -P: modules come from the snapshot, not from the working directory. A file needs its own folder.
    yield from ["-P"] if batch.snapshot else []
    yield "-m hpctrain.sweep" if batch.sweep else "-m hpctrain.supervise"
    yield '--ranks "$ranks" --launcher "$(quote "${launcher[@]}")"'
    if site.enter or batch.container:
        yield '--enter "$(quote "${enter[@]}")"'
    options = ["-P"] if batch.snapshot and (batch.script is None or batch.script.is_module) else []
    if site.names_python:
        yield " ".join(['--python "$(quote "${python[@]}"', *options]) + ')"'
    elif not batch.sweep:
        yield quoted("--python", shlex.join([python, *options]))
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
    if script.is_module or not batch.snapshot:
        return quoted(*script.words)
    copy = quoted(str(place_in_snapshot(script.target)), *script.arguments)
    return " ".join([*script.options, f'"$code"/{copy}'])


def _snapshot(batch: SlurmResources, site: Site) -> Iterator[str]:
    place = job_dir(batch, site, "").absolute()
    if ":" in str(place):
        raise InputError(f"--snapshot cannot use {place}: PYTHONPATH does not support folders with a colon")
    yield f'code=$(realpath -- "{code_dir(Path("$job_dir"))}") # as it was when the job was submitted'
    yield "export PYTHONPATH=$code${PYTHONPATH:+:$PYTHONPATH}"
    if batch.job:
        yield f'set -- "$code"/{quoted(PurePath(batch.job).name)} "$@"'


def launcher(batch: SlurmResources, site: Site, *, with_ranks: bool = True) -> Iterator[str]:
    """The parts of the command that starts the ranks, inside the job. A supervisor adds their number itself."""
    words = site.launcher_words
    ranks = _RANKS_OF_MPIRUN if with_ranks and not is_srun(words) else ""
    srun_options = [_CORES_OF_SRUN]
    given = _given_options(site)
    if re.search(_GPUS_PER_TASK, given) and not re.search(_GPU_BINDING, given):
        srun_options.append("--gpu-bind=none")
    yield from launch_command(
        words, ranks, has_threads=batch.cores_per_rank > 1, srun_options=srun_options, quote=quoted
    )


def _given_options(site: Site) -> str:
    return " ".join([*site.options, site.launcher])


def _paragraph(lines: Iterable[str]) -> list[str]:
    """The lines followed by an empty one; nothing if there are none."""
    written = list(lines)
    return [*written, ""] if written else []


def _runs(site: Site) -> Path:
    return Path(site.scratch) / "runs"
