"""Chooses the ranks, cores and memory that a job does not name, by its `Account`, and says what would be wasted."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec

from hpctrain.base.formatting import count
from hpctrain.base.printable import say
from hpctrain.errors import EnvironmentProblem, MeshError
from hpctrain.job.settings import Parallel
from hpctrain.launch.environment import chosen_library
from hpctrain.layout.mesh import Mesh
from hpctrain.slurm import queue
from hpctrain.slurm.account import Account
from hpctrain.slurm.options import CORE_OPTIONS, effective_options, has_option, sbatch_arguments
from hpctrain.slurm.ranks_python import has_these_packages
from hpctrain.slurm.resources import SlurmResources, num_gpus
from hpctrain.slurm.site import Site

_CORES_PER_GPU = 4
_GIB_PER_GPU = 32
_MOST_RANKS_WITHOUT_MPI = 256


def with_gpus_and_ranks(
    batch: SlurmResources, site: Site, asked_gpus: int | None, parallel: Parallel, *, needs_gpus: bool, cpu_setting: str
) -> SlurmResources:
    """The job with the GPUs of --gpus-per-node, `asked_gpus`, and by default a rank for each. Raises InputError.

    GPUs that come by another way get a rank each only if that cannot change the result: a script's batch may grow with
    its ranks.
    """
    raw = Account.of(batch, site)
    has_own_request = raw.gpus > 0 and site.gpu_request != "none"
    gpus = num_gpus(asked_gpus, needs_gpus and not has_own_request, site)
    ranks = batch.ranks_per_node or gpus
    if not ranks and raw.gpus_follow_ranks:
        ranks = (site.gpus_per_node or 0) // max(raw.gpus_per_node, 1) if needs_gpus else 0
    elif not ranks and asked_gpus is None:
        may_fill = not batch.script and not cpu_setting and _fits(parallel, batch.nodes * raw.gpus_per_node)
        ranks = raw.gpus_per_node if needs_gpus or may_fill else 0
    if has_option(site, "--ntasks"):
        ranks = raw.ranks_per_node
    batch = replace(batch, gpus_per_node=gpus, ranks_per_node=ranks or 1)
    account = Account.of(batch, site)  # sbatch takes the last value of an option, which is the user's
    return replace(batch, nodes=max(account.nodes - batch.spare_nodes, 1), ranks_per_node=account.ranks_per_node)


def _fits(parallel: Parallel, num_ranks: int) -> bool:
    try:
        Mesh.fit(num_ranks or 1, parallel.degrees)
    except MeshError:
        return False
    return True


def cores_per_rank(batch: SlurmResources, site: Site, threads: int) -> int:
    """A rank's share of the cores that belong to the job's GPUs, or of all; `threads` if the profile has no cores.

    `threads` is run.threads of the job, 0 if it is not set. Raises EnvironmentProblem for more ranks than cores.
    """
    cores, ranks = site.cores_per_node, batch.ranks_per_node
    if cores and ranks > cores:
        raise EnvironmentProblem(f"--ranks-per-node {ranks} is more than the {cores} cores of a node of the site")
    if has_option(site, "--cpus-per-gpu") or "cpu" in effective_options(batch, site).get("--tres-per-task", ""):
        return 0  # sbatch forbids these beside --cpus-per-task
    account = Account.of(batch, site)
    if not (cores and account.gpus and site.gpus_per_node):
        return cores // ranks or threads
    share = cores * account.billed_gpus // (account.nodes * site.gpus_per_node)
    return min(max(share // ranks, threads, 1), cores // ranks)


def with_gpu_needs(
    batch: SlurmResources, site: Site, *, asks_slurm: bool, may_add_cores: bool = False
) -> SlurmResources:
    """A job on GPUs with the cores and the memory that nobody has named: by default it has one CPU, and its memory.

    It never gets less than the site's defaults. `may_add_cores` says that the user has not chosen `cores_per_rank`.
    With `asks_slurm`, a request that Slurm refuses is left out: nodes may be smaller, and some sites forbid it. Raises
    InputError for options that sbatch forbids.
    """
    account = Account.of(batch, site)
    if not account.has_gpus:
        return batch
    gpus = account.gpus_per_node or batch.ranks_per_node

    def choose(wanted: SlurmResources, what: str, how: str) -> SlurmResources:
        before, after = sbatch_arguments(batch, site), sbatch_arguments(wanted, site)
        # A job that cannot start anyway, as while its nodes are down, shows nothing about what was added.
        if asks_slurm and not queue.accepts(after) and queue.accepts(before):
            _note(f"Slurm does not grant this job {what}, so it has the default, which may be too little: use {how}")
            return batch
        return wanted

    options = effective_options(replace(batch, cores_per_rank=0), site)
    defaults = queue.job_defaults(options)
    if (may_add_cores or not batch.cores_per_rank) and not (account.is_exclusive or options.keys() & CORE_OPTIONS):
        site_cores = gpus * max(partition.get("DefCpuPerGPU", 0) for partition in defaults)
        if site_cores and site.threads_per_core:  # Slurm's CPUs are hardware threads
            site_cores //= max(queue.threads_per_core(options), site.threads_per_core)
        cores = batch.cores_per_rank or _CORES_PER_GPU * gpus // batch.ranks_per_node
        cores = max(cores, site_cores // batch.ranks_per_node, 1)
        if cores != batch.cores_per_rank:
            batch = choose(replace(batch, cores_per_rank=cores), f"{cores} cores for each rank", "--cores-per-rank")
    if account.memory or site.gpu_request == "none":  # then the job has whole nodes
        return batch
    if account.is_exclusive or gpus == site.gpus_per_node:
        return choose(replace(batch, memory="0"), "all memory of its nodes", "--option=--mem=SIZE")
    site_gib = max(_default_mib(partition, batch, site, gpus) for partition in defaults) / 1024
    if site_gib > _GIB_PER_GPU * gpus:
        _note(f"the job keeps this site's default of memory, about {site_gib:.0f}G on each node")
        return batch
    memory = f"{_GIB_PER_GPU * gpus}G"
    return choose(replace(batch, memory=memory), f"{memory} of memory on each node", "--option=--mem=SIZE")


def _default_mib(defaults: dict[str, int], batch: SlurmResources, site: Site, gpus: int) -> int:
    """The memory on a node with so many GPUs if the job asks for none, by one of `queue.job_defaults`."""
    if "DefMemPerGPU" in defaults:
        return gpus * defaults["DefMemPerGPU"]
    cpus = batch.ranks_per_node * Account.of(batch, site).cores_per_rank * (site.threads_per_core or 1)
    cpus = cpus or max(gpus * defaults.get("DefCpuPerGPU", 0), batch.ranks_per_node)
    return cpus * defaults.get("DefMemPerCPU", 0) or defaults.get("DefMemPerNode", 0)


def show_account(batch: SlurmResources, site: Site, cpu_setting: str, title: str) -> None:
    """Print what the job holds, and what of it would be wasted. `cpu_setting`: see `Job`."""
    account = Account.of(batch, site)
    _note(f"{title}\n{account.table()}")
    for warning in (*_waste(account, batch, site, cpu_setting), *_without_mpi(account, batch, site)):
        _note(warning)


def _waste(account: Account, batch: SlurmResources, site: Site, cpu_setting: str) -> Iterator[str]:
    gpus = account.billed_gpus - batch.spare_nodes * account.billed_gpus // account.nodes
    if gpus and cpu_setting:
        yield f"its {count(gpus, 'GPU')} will stay idle, because {cpu_setting} computes on CPUs"
    elif account.may_be_uneven:
        yield "Slurm may place --gpus unevenly, so that some stay idle and ranks share others: use --gpus-per-node"
    elif account.billed_gpus > account.gpus:
        yield (
            f"--exclusive leaves {count(account.billed_gpus - account.gpus, 'GPU')} of its nodes idle: use them with "
            f"--gpus-per-node {site.gpus_per_node}, or omit that option"
        )
    elif gpus > account.ranks:
        advice = "ask for one for each task"
        if not account.gpus_follow_ranks:
            advice = f"use --ranks-per-node {-(-account.gpus // account.nodes)}, or ask for fewer"
        unless = ", unless the script uses several in one process" if batch.script else ""
        yield f"{gpus - account.ranks} of its {gpus} GPUs will stay idle, because a rank takes one{unless}: {advice}"

    # Where nodes are shared, the largest share of any resource keeps other jobs from the GPUs.
    if not site.gpus_per_node or not site.cores_per_node:
        return
    cores = account.ranks_per_node * account.cores_per_rank
    blocked = site.gpus_per_node if account.has_all_memory else cores * site.gpus_per_node // site.cores_per_node
    if blocked and not account.billed_gpus:
        yield (
            f"it asks for no GPU, but the site may bill {blocked} of each node for its cores: train on GPUs with "
            "--gpus-per-node, or take fewer cores with --cores-per-rank"
        )
    elif blocked * account.nodes > account.billed_gpus:
        what = "all memory" if account.has_all_memory else f"{cores} of the {site.cores_per_node} cores"
        yield (
            f"it takes {what} of a node, but {account.gpus_per_node} of its {site.gpus_per_node} GPUs. Others then "
            f"stay idle, and the site may bill {blocked}: use more with --gpus-per-node, or take less"
        )


def _without_mpi(account: Account, batch: SlurmResources, site: Site) -> Iterator[str]:
    """Gloo can connect at the first message, but then a send blocks until its receiver has come that far."""
    is_forced = chosen_library() == "torch" or any("HPCTRAIN_LAUNCHER=torch" in line for line in site.setup)
    has_these = has_these_packages(batch, site)
    if account.ranks <= _MOST_RANKS_WITHOUT_MPI or batch.sweep or (has_these and find_spec("mpi4py") and not is_forced):
        return
    connections = 3 * account.ranks * (account.ranks - 1) // 2
    yield (
        f"{'without MPI' if is_forced or has_these else 'if they have no MPI'}, {account.ranks:,} ranks make "
        f"{connections:,} connections at each start, which may take long or fail. Above {_MOST_RANKS_WITHOUT_MPI} "
        "ranks, use the site's MPI: see docs/without_mpi.md"
    )


def _note(text: str) -> None:
    say(f"hpctrain: {text}", file=sys.stderr)
