"""The options that sbatch gets for a job: from its resources, the site profile and `--option`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import PurePath

from hpctrain.errors import InputError
from hpctrain.launch.environment import sbatch_environment
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site

# Options of sbatch that `--option` must not set, and the options of hpctrain.submit that do.
_SAID_ELSEWHERE = {
    r"--job-name\b|-J": "run.name=...",
    r"--array\b|-a": "--array",
    r"--output\b|-o": "scratch in the profile of the site",
    r"--chdir\b|-D": "the directory in which you submit",
}
_BY_VARIABLE = {
    "SBATCH_GRES": "--gres",
    "SBATCH_GPUS": "--gpus",
    "SBATCH_GPUS_PER_NODE": "--gpus-per-node",
    "SBATCH_GPUS_PER_SOCKET": "--gpus-per-socket",
    "SBATCH_GPUS_PER_TASK": "--gpus-per-task",
    "SBATCH_TRES_PER_TASK": "--tres-per-task",
    "SBATCH_CPUS_PER_GPU": "--cpus-per-gpu",
    "SBATCH_MEM_PER_NODE": "--mem",
    "SBATCH_MEM_PER_CPU": "--mem-per-cpu",
    "SBATCH_MEM_PER_GPU": "--mem-per-gpu",
    "SBATCH_TIMELIMIT": "--time",
    "SBATCH_EXCLUSIVE": "--exclusive",
    "SBATCH_PARTITION": "--partition",
    "SBATCH_CLUSTERS": "--clusters",
    "SLURM_CLUSTERS": "--clusters",
}
_ALIASES = {
    "-N": "--nodes", "-n": "--ntasks", "-c": "--cpus-per-task", "-G": "--gpus", "-t": "--time", "-p": "--partition",
    "-M": "--clusters", "-S": "--core-spec", "--tasks-per-node": "--ntasks-per-node",
}  # fmt: skip
_FULL_NAMES = {*_BY_VARIABLE.values(), *_ALIASES.values(), "--sockets-per-node", "--ntasks-per-gpu"}
CORE_OPTIONS = ("--cpus-per-task", "--cpus-per-gpu", "--tres-per-task")
_MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
# sbatch takes only one option of each group.
_EXCLUSIVE = (_MEMORY_OPTIONS, ("--cpus-per-task", "--cpus-per-gpu"), ("--core-spec", "--thread-spec"))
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


def effective_options(batch: SlurmResources, site: Site) -> dict[str, str]:
    """The value that sbatch takes for each option, by its full name: the last one given, else that of its variable."""
    return _last_values(_options(batch, site))


def has_option(site: Site, *names: str) -> bool:
    """Whether the site or the user gives sbatch an option of one of these names."""
    return any(_full_name(_split(option)[0]) in names for option in site.options)


def typed_gpus(text: str) -> Iterator[tuple[str, int]]:
    """Prefix and number of each entry in a list such as "4" or "a100:2,v100". A type alone means one GPU."""
    for entry in filter(None, text.split(",")):
        found = re.fullmatch(r"(.*[:=]|)(\d+)", entry)
        yield (found[1], int(found[2])) if found else (f"{entry}:", 1)


def has_only_total_gpus(options: dict[str, str], site: Site) -> bool:
    """Whether these `effective_options` let Slurm place the GPUs as it likes, such as 3 + 1 on two nodes."""
    resources = options.get("--gres", "") + "," + options.get("--tres-per-task", "")
    is_placed = re.search(r"\bgpu\b", resources) or any(name.startswith("--gpus-per-") for name in options)
    return options.get("--gpus", "0") != "0" and not is_placed and site.gpu_request != "none"


def _last_values(options: Iterable[str]) -> dict[str, str]:
    environment = sbatch_environment()
    values = {name: environment[variable] for variable, name in _BY_VARIABLE.items() if environment.get(variable)}
    for name, _, value in map(_split, options):
        if _full_name(name) in _MEMORY_OPTIONS:  # it replaces a variable of any of them
            values = {other: text for other, text in values.items() if other not in _MEMORY_OPTIONS}
        values[_full_name(name)] = value
    return values


def _full_name(name: str) -> str:
    """Like other users of getopt, sbatch accepts any beginning of a name that is not ambiguous."""
    candidates = [full_name for full_name in _FULL_NAMES if full_name.startswith(name)]
    return candidates[0] if len(candidates) == 1 else _ALIASES.get(name, name)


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
    """The given options for sbatch. Each node has equally many ranks, so it gets an equal share of --gpus."""
    given = list(_given_options(batch, site))
    yield from given
    values = _last_values(given)
    nodes = int(values["--nodes"]) if values.get("--nodes", "").isdecimal() else 0  # not known for a range
    if nodes > 1 and has_only_total_gpus(values, site):
        totals = list(typed_gpus(values["--gpus"]))
        if len(totals) == 1 and totals[0][1] % nodes == 0:  # several types may lie on different nodes
            prefix, total = totals[0]
            yield f"--gpus-per-node={prefix}{total // nodes}"


def _given_options(batch: SlurmResources, site: Site) -> Iterator[str]:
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
