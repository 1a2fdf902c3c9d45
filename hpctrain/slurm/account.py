"""`Account`: what a job holds, read from the options that sbatch gets, whoever has set them.

Flags of `submit`, `--option` and the profile all end in these options, and `SBATCH_*` variables stand behind them.
Defaults of a site, such as its memory for each CPU, are not known here.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from hpctrain.base.formatting import count, round_number
from hpctrain.slurm.options import effective_options, has_only_total_gpus, typed_gpus
from hpctrain.slurm.resources import SlurmResources, seconds
from hpctrain.slurm.site import Site

_MEMORY_UNITS = {"--mem": "on each node", "--mem-per-cpu": "for each CPU", "--mem-per-gpu": "for each GPU"}
_GPU_RESOURCE = re.compile(r"(?:gres[/:])?gpu(?::[^:=]+)??(?:[:=](\d+))?")  # gpu, gpu:4, gpu:h100:4, gres/gpu=4
_GPUS_OF_STEP = re.compile(r"(?<!\S)(--gpus|-G|--(gres|tres-per-task)[= ]\S*gpu)")


@dataclass(frozen=True)
class Account:
    """The resources of one start of a job. Zero and empty mean that Slurm's default applies.

    Attributes:
        nodes, tasks: with the spare ones, which have no ranks.
        gpus: on all nodes; those that it asks for, or that come with its nodes.
        has_gpus: whether there are any, even if nothing says how many.
        gpus_follow_ranks: whether it asks for some for each rank.
        may_be_uneven: whether Slurm decides how many of them each node has.
        billed_gpus: `gpus`, or all of its nodes if no other job may use them.
        is_exclusive: whether it asks for whole nodes.
        memory: in words.
    """

    nodes: int
    tasks: int
    ranks: int
    ranks_per_node: int
    gpus: int
    has_gpus: bool
    gpus_follow_ranks: bool
    may_be_uneven: bool
    billed_gpus: int
    is_exclusive: bool
    cores_per_rank: int
    memory: str
    has_all_memory: bool
    limit_seconds: int

    @classmethod
    def of(cls, batch: SlurmResources, site: Site) -> Account:
        """Raises InputError for options that sbatch would refuse."""
        options = effective_options(batch, site)
        nodes = _last_number(options.get("--nodes", "")) or 1  # of a range, the most
        working_nodes = max(nodes - batch.spare_nodes, 1)
        per_task = options.get("--tres-per-task", "")
        gpus_per_task = _typed_gpus(options.get("--gpus-per-task", "")) or _gres_gpus(per_task)
        total_gpus = _typed_gpus(options.get("--gpus", ""))
        tasks = _last_number(options.get("--ntasks", ""))
        if gpus_per_task and not tasks:
            tasks = total_gpus // gpus_per_task
        tasks = tasks or nodes * (_last_number(options.get("--ntasks-per-node", "")) or 1)
        ranks_per_node = -(-tasks // nodes)

        gpus_per_socket = _typed_gpus(options.get("--gpus-per-socket", ""))
        gpus = max(
            total_gpus,
            nodes * _typed_gpus(options.get("--gpus-per-node", "")),
            nodes * _gres_gpus(options.get("--gres", "")),
            nodes * gpus_per_socket * _last_number(options.get("--sockets-per-node", "1")),
            tasks * gpus_per_task,
        )
        if site.gpu_request == "none":
            gpus = max(gpus, nodes * (site.gpus_per_node or batch.gpus_per_node))
        is_exclusive = options.get("--exclusive") in ("", "exclusive", "topo", "1")  # =user shares with own jobs

        cpus = _last_number(options.get("--cpus-per-task", ""))
        cpus = cpus or sum(map(int, re.findall(r"\bcpu[:=](\d+)", per_task)))
        cpus = cpus or _last_number(options.get("--cpus-per-gpu", "")) * gpus // tasks
        has_all_memory = options.get("--mem") == "0"
        memory = [f"{options[name]} {unit}" for name, unit in _MEMORY_UNITS.items() if name in options]
        return cls(
            nodes=nodes,
            tasks=tasks,
            ranks=tasks * working_nodes // nodes,
            ranks_per_node=ranks_per_node,
            gpus=gpus,
            has_gpus=bool(gpus or _GPUS_OF_STEP.search(site.launcher)),
            gpus_follow_ranks=bool(gpus_per_task),
            may_be_uneven=nodes > 1 and has_only_total_gpus(options, site),
            billed_gpus=max(gpus, nodes * (site.gpus_per_node or 0)) if is_exclusive else gpus,
            is_exclusive=is_exclusive,
            cores_per_rank=max(cpus // (site.threads_per_core or 1), min(cpus, 1)),
            memory="all of each node" if has_all_memory else "".join(memory[-1:]),
            has_all_memory=has_all_memory,
            limit_seconds=-(-seconds(options.get("--time", "0")) // 60) * 60,
        )

    @property
    def gpus_per_node(self) -> int:
        """The mean, rounded down."""
        return self.gpus // self.nodes

    def table(self) -> str:
        """A line for each resource."""
        rows = {
            "nodes": f"{self.nodes:,}",
            "ranks": f"{self.ranks:,} ({self.ranks_per_node} on each node)",
            "GPUs": "those that the launcher asks for" if self.has_gpus else "none",
            "cores": "all of each node" if self.is_exclusive else "Slurm's default, often 1 for each rank",
            "memory": self.memory or "Slurm's default",
        }
        if self.gpus:
            per_node = "an unknown number" if self.may_be_uneven else round_number(self.gpus / self.nodes)
            rows["GPUs"] = f"{self.gpus:,} ({per_node} on each node)"
        if self.cores_per_rank and not self.is_exclusive:
            cores = self.tasks * self.cores_per_rank
            rows["cores"] = f"{cores:,} ({self.cores_per_rank} for each rank)"
        if self.billed_gpus and self.limit_seconds:
            limit = f"{self.limit_seconds // 3600}:{self.limit_seconds // 60 % 60:02}:00"
            most = round_number(round(self.billed_gpus * self.limit_seconds / 3600, 2))
            rows["GPU-hours"] = f"at most {most} ({count(self.billed_gpus, 'GPU')} for {limit})"
        elif self.billed_gpus:
            rows["GPU-hours"] = f"{self.billed_gpus:,} for each hour until the partition's limit; --time sets another"
        return "\n".join(f"  {name:<10} {text}" for name, text in rows.items())


def _last_number(text: str) -> int:
    found = re.search(r"\d+$", text)
    return int(found[0]) if found else 0


def _typed_gpus(text: str) -> int:
    return sum(number for _, number in typed_gpus(text))


def _gres_gpus(text: str) -> int:
    """In a list of generic resources such as "gpu:h100:4,nvme:100"."""
    matches = filter(None, map(_GPU_RESOURCE.fullmatch, text.split(",")))
    return sum(int(found[1] or 1) for found in matches)
