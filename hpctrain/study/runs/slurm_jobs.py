"""A study as Slurm jobs: one for each number of ranks, one after the other, on the same nodes if possible.

    16 ranks on 4 nodes   ->   8 ranks on 2 of these   ->   4 ranks on 1 of these

A job requests only the nodes that its runs use, since a study of strong scaling spends most of its time on few ranks.
The largest job runs first; when it starts, it restricts the waiting jobs to some of its nodes. Each job starts after
the previous one has ended, successfully or not (`afterany`), and updates the report at its end.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path, PurePath

from hpctrain.base.whole_file import write_json
from hpctrain.costs.traffic import Allocation
from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.job.settings import Job
from hpctrain.slurm import queue
from hpctrain.slurm.account import Account
from hpctrain.slurm.options import directives, sbatch_arguments
from hpctrain.slurm.ranks_python import conda_programs
from hpctrain.slurm.resources import SlurmResources, check
from hpctrain.slurm.script import environment, launcher
from hpctrain.slurm.site import Site
from hpctrain.slurm.sizing import cores_per_rank, with_gpus_and_ranks
from hpctrain.slurm.template import quoted
from hpctrain.slurm.user_shell import OWN_SHELL, in_place_of_this_shell
from hpctrain.study.runs.study_plan import OTHER_PYTHON, PlannedRun, StudyPlan

_JOBS = "slurm.json"


@dataclass(frozen=True)
class SlurmOptions:
    """Options of `--submit`; zero and empty mean not given."""

    site: Site
    nodes: int = 0
    time: str = ""
    cores_per_rank: int = 0
    gpus_per_node: int | None = None
    mail: str = ""


@dataclass(frozen=True)
class StudyJob:
    """One Slurm job: all runs with the same number of ranks."""

    ranks: int
    batch: SlurmResources
    site: Site
    out: Path
    flags: tuple[str, ...] = ()  # of `study continue`

    def arguments(self, after: queue.JobId | None) -> list[str]:
        """The options of sbatch. A job can only wait for one on its own cluster, and the site may offer several."""
        batch = replace(self.batch, dependency=_dependency(after))
        return [*sbatch_arguments(batch, self.site), *(after.options if after else [])]

    def text(self, dependency: str = "") -> str:
        """The batch script."""
        batch = replace(self.batch, dependency=dependency)
        command = ["-m", "hpctrain.study", "continue", str(self.out), "--ranks", str(self.ranks), *self.flags]
        return "\n".join(
            [
                "#!/bin/bash -p",
                f"# The runs with {self.ranks} ranks of a scaling study. Completed runs are not repeated, so this",
                "# script may be stopped at any time and started again.",
                *directives(batch, self.site),
                "",
                *OWN_SHELL,
                *in_place_of_this_shell(batch, self.site),
                *environment(batch, self.site),
                f"exec {quoted(batch.host_python or PurePath(batch.python).name, *command)}",
                "",
            ]
        )


def base_batch(asked: SlurmOptions, job: Job, largest: int, ranks_per_node: int, python: str) -> SlurmResources:
    """Resources common to all jobs: full nodes of the largest world, so that a rank has as many cores in each.

    `ranks_per_node` 0 is a rank for each GPU, or enough ranks to fill the nodes, or one. GPUs get their ranks and cores
    as in `submit`. On CPUs a rank has one core by default: by Slurm's own defaults a single rank may have a whole node,
    and eight of them a core each.

    Raises InputError if this does not fit the site.
    """
    node = with_gpus_and_ranks(
        SlurmResources(name=job.run.name, ranks_per_node=ranks_per_node),
        asked.site,
        asked.gpus_per_node,
        job.parallel,
        needs_gpus=job.needs_gpus,
        cpu_setting=job.cpu_setting,
    )
    has_gpus = Account.of(node, asked.site).has_gpus
    if not ranks_per_node:
        ranks_per_node = node.ranks_per_node if has_gpus else -(-largest // (asked.nodes or largest))
    nodes = Allocation(largest, ranks_per_node).num_nodes
    if asked.nodes and nodes > asked.nodes:
        raise InputError(
            f"{largest} ranks with {ranks_per_node} on each node need {nodes} nodes, but --nodes is {asked.nodes}"
        )
    batch = SlurmResources(
        name=job.run.name,
        nodes=nodes,
        ranks_per_node=ranks_per_node,
        gpus_per_node=node.gpus_per_node,
        time=asked.time,
        mail=asked.mail,
        python="python" if asked.site.names_python else python,
        conda_programs="" if asked.site.names_python else conda_programs(asked.site),
        host_python=sys.executable if asked.site.names_python else "",
        is_supervised=False,
    )
    cores = asked.cores_per_rank or cores_per_rank(batch, asked.site, job.run.threads)
    return replace(batch, cores_per_rank=cores if has_gpus else cores or 1)


def launcher_of(batch: SlurmResources, site: Site) -> str:
    """The line of shell that starts the ranks inside a job."""
    return " ".join([*launcher(batch, site), *filter(None, [site.enter])])


def launcher_in_job(line: str) -> str:
    """The line, or srun in place of the default mpirun if the job has none. Then torch connects the ranks."""
    batch = SlurmResources(name="study")
    if line.startswith(launcher_of(batch, Site())) and not shutil.which("mpirun"):
        return launcher_of(batch, Site(launcher="srun"))
    return line


def python_of(batch: SlurmResources, site: Site) -> str:
    """The words of shell that start the Python of a rank."""
    if site.names_python:
        return f"{OTHER_PYTHON}{site.python or 'python'}"
    return PurePath(batch.python).name


def jobs_of(plan: StudyPlan, missing: list[PlannedRun], base: SlurmResources, site: Site, out: Path) -> list[StudyJob]:
    """A job for each number of ranks with missing runs, the largest first.

    Raises MeshError, InputError or SettingsError for jobs that would wait in the queue and then fail.
    """
    jobs = []
    for ranks in sorted({planned.ranks for planned in missing}, reverse=True):
        place = Allocation(ranks, base.ranks_per_node)
        batch = replace(
            base,
            name=f"{plan.name}-{ranks}",
            nodes=place.num_nodes,
            ranks_per_node=place.local_size,
            log=str(out / "logs" / f"slurm-{ranks}-%j.log"),
        )
        first = plan.load_job(next(planned for planned in missing if planned.ranks == ranks))
        check(batch, first.run, first.parallel.model_copy(update={"data": 0}) if plan.script else first.parallel)
        jobs.append(StudyJob(ranks, batch, site, out))
    return jobs


def submit(jobs: list[StudyJob], out: Path, say: Callable[[str], None]) -> None:
    """Put the chain of jobs into the queue.

    Raises EnvironmentProblem without Slurm or where it refuses, and InputError while jobs of this study are there.
    """
    waiting = [str(job) for job in map(_job_id, _submitted(out)) if (state := queue.look(job)) and not state.is_over]
    if waiting:
        raise InputError(f"jobs of this study are in the queue already: {', '.join(waiting)}")
    (out / "logs").mkdir(parents=True, exist_ok=True)  # Slurm does not create folders
    chain: list[dict[str, str]] = []
    last = None
    for job in jobs:
        last = queue.submit(job.text(_dependency(last)), job.arguments(last))
        chain.append({"job": last.number, "cluster": last.cluster, "nodes": str(job.batch.nodes)})
        write_json(out / _JOBS, chain)
        say(f"submitted as job {last}: {_count(job.ranks, 'rank')} on {_count(job.batch.nodes, 'node')}")


def keep_nodes(out: Path, job_id: str, say: Callable[[str], None]) -> None:
    """Restrict later jobs of the study to the nodes of this one; if Slurm does not allow it, they run on any nodes."""
    chain = _submitted(out)
    number = next((place for place, job in enumerate(chain) if job["job"] == job_id), len(chain))
    if not chain[number + 1 :]:
        return
    try:
        state = queue.look(_job_id(chain[number]))
        names = queue.hostnames(state.nodes) if state and state.nodes else []
        for later in chain[number + 1 :]:
            queue.keep_to(_job_id(later), names[: int(later["nodes"])])
    except EnvironmentProblem as problem:
        say(f"the jobs that follow may run on other nodes: {problem}")


def _dependency(after: queue.JobId | None) -> str:
    return f"afterany:{after.number}" if after else ""


def _job_id(record: dict[str, str]) -> queue.JobId:
    return queue.JobId(record["job"], record.get("cluster", ""))


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' if number > 1 else ''}"


def _submitted(out: Path) -> list[dict[str, str]]:
    """The jobs of the newest chain, in order; empty if there is none."""
    try:
        chain: list[dict[str, str]] = json.loads((out / _JOBS).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return []
    return chain
