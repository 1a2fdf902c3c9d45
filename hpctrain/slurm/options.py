"""The options that sbatch gets for a job: from its resources, the site profile and `--option`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePath

from hpctrain.errors import InputError
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site

# Options of sbatch that `--option` must not set, and the options of hpctrain.submit that do.
_SAID_ELSEWHERE = {
    r"--job-name\b|-J": "run.name=...",
    r"--array\b|-a": "--array",
    r"--output\b|-o": "scratch in the profile of the site",
    r"--chdir\b|-D": "the directory in which you submit",
}
CORE_OPTIONS = ("--cpus-per-task", "-c", "--cpus-per-gpu", "--tres-per-task")
_MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
# sbatch takes only one option of each group.
_EXCLUSIVE = (
    _MEMORY_OPTIONS,
    ("--cpus-per-task", "--cpus-per-gpu"),
    ("-c", "--cpus-per-gpu"),
    ("--core-spec", "--thread-spec"),
    ("-S", "--thread-spec"),
)
_HINTS = {1: "nomultithread", 2: "multithread"}  # number of hardware threads per core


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


def given_options(batch: SlurmResources, site: Site) -> list[tuple[str, str]]:
    """The name and the value of each option that sbatch gets, in their order."""
    return [(name, value) for name, _, value in map(_split, _options(batch, site))]


def last_option(batch: SlurmResources, site: Site, *names: str) -> str:
    """The value that sbatch gets for the option of these names, e.g. "--partition" and "-p"; empty if there is none."""
    values = [value for name, value in given_options(batch, site) if name in names]
    return values[-1] if values else ""


def has_option(site: Site, *names: str) -> bool:
    """Whether the site or the user gives sbatch an option of one of these names."""
    return any(_split(option)[0] in names for option in site.options)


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
    other_gres = [value for name, _, value in map(_split, site.options) if name == "--gres"]
    has_gpu_gres = bool(other_gres and re.search(r"\bgpu\b", other_gres[-1]))
    # Newer Slurms refuse --gpus-per-node beside --gres.
    if batch.gpus_per_node and not (has_gpu_gres or has_option(site, "--gpus-per-node")):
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
    if gres and other_gres:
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
