"""Resources of a Slurm job, checked against the job and the site before it is submitted."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

from hpctrain.errors import EnvironmentProblem, InputError, MeshError, SettingsError
from hpctrain.job.settings import Parallel, Run
from hpctrain.launch.user_script import UserScript
from hpctrain.layout.mesh import Mesh
from hpctrain.security.access import Access
from hpctrain.slurm.site import Site

_WARN_SECONDS = 120
_EARLY_SECONDS = 60  # sbatch(1), --signal: "may be sent up to 60 seconds earlier than specified"
_MAX_WARN_SECONDS = 65535  # of sbatch


@dataclass(frozen=True)
class SlurmResources:
    """Resources of a Slurm job. Zero and empty mean not given: Slurm's defaults apply."""

    name: str = "hpctrain"
    job: str = ""  # path of the job file
    job_text: str | None = None  # its content at submission; None: the file is read at each start
    overrides: tuple[str, ...] = ()  # section.key=value
    nodes: int = 0
    ranks_per_node: int = 0
    cores_per_rank: int = 0
    gpus_per_node: int = 0
    memory: str = ""  # of a node, in Slurm's format; "0" is all of it
    time: str = ""  # in Slurm's format
    warn_seconds: int = 0  # from the request to stop to the time limit; see `signal_seconds`
    array: str = ""
    dependency: str = ""
    mail: str = ""
    container: str = ""  # image for Apptainer
    binds: tuple[str, ...] = ()  # folders that it sees besides the working directory, that of the job, and caches
    python: str = "python"  # if it has a folder, this folder comes first in PATH
    conda_programs: str = ""  # the folder `bin` of the conda environment that has checked the job
    before_setup: tuple[str, ...] = ()  # further lines for the script's own shell
    log: str = ""  # its name with Slurm's %j, %A and %a
    opens_log: bool = False  # the script does, instead of Slurm
    snapshot: bool = False  # run the code and the job file that lie in the job's own directory
    submission: int = 1  # counts those with a snapshot in this directory
    script: UserScript | None = None  # in place of a job file
    sweep: tuple[str, ...] = ()  # options of python -m hpctrain.sweep, which then takes the place of the supervisor
    is_supervised: bool = True  # the next fields are for python -m hpctrain.supervise
    host_python: str = ""  # its Python, if the ranks have another
    spare_nodes: int = 0  # besides `nodes`
    min_ranks: int = 0
    restarts: int | None = None
    standby: bool = False
    chain: int = 0  # number of jobs that continue each other, in place of requeuing
    chain_position: int = 0  # of this one, from 0
    first_job: str = ""  # the number of the first, in the others
    access: Access = field(default_factory=Access)  # to the log and the snapshot

    @property
    def may_outlive_a_node(self) -> bool:
        """Whether the job may go on after the loss of a node. A kept script may get more nodes than it names."""
        if not self.is_supervised or self.restarts == 0:
            return False
        return self.min_ranks <= max(1, (self.nodes + self.spare_nodes - 1) * self.ranks_per_node)

    @property
    def limit_seconds(self) -> int:
        """The time limit, which Slurm rounds up to minutes; 0 if there is none, or it is the partition's default."""
        return -(-seconds(self.time) // 60) * 60 if self.time else 0

    @property
    def signal_seconds(self) -> int:
        """`warn_seconds`; by default two minutes, or less to leave a short job half of the time that it is sure of."""
        half = (self.limit_seconds - _EARLY_SECONDS) // 2
        return self.warn_seconds or (min(_WARN_SECONDS, half) if half > 0 else _WARN_SECONDS)


def num_gpus(asked: int | None, needs_gpus: bool, site: Site) -> int:
    """GPUs of a node: the number given, else all GPUs of the site's nodes if the job computes on GPUs.

    Raises EnvironmentProblem for more GPUs than the site's nodes have.
    """
    has = site.gpus_per_node
    if asked is None and needs_gpus and has is None:
        raise InputError("the job uses GPUs: set the number of GPUs per node with --gpus-per-node")
    gpus = (has if needs_gpus else 0) if asked is None else asked
    assert gpus is not None
    if has == 0 and (gpus or needs_gpus):
        who = f"--gpus-per-node {gpus}" if gpus else "the job"
        raise EnvironmentProblem(f"{who} requests GPUs, but the site has none: choose another --site or partition")
    if has is not None and gpus > has:
        raise EnvironmentProblem(f"--gpus-per-node {gpus} is more than the {has} of a node of the site")
    return gpus


def check(batch: SlurmResources, run: Run, parallel: Parallel) -> None:
    """Check a job that would otherwise wait in the queue and then fail.

    Raises MeshError if the job's mesh does not fit the ranks, InputError for a time limit that is invalid or shorter
    than the warning time and for elements of an array with the same run directory, and SettingsError for a job that
    starts its ranks itself.
    """
    world_size = batch.nodes * batch.ranks_per_node
    try:
        Mesh.fit(world_size, parallel.degrees)
    except MeshError as error:
        ranks = f"--nodes {batch.nodes} --ranks-per-node {batch.ranks_per_node}"
        raise MeshError(f"{ranks} are {world_size} ranks: {error}") from None
    if batch.min_ranks > world_size:
        raise InputError(f"--min-ranks {batch.min_ranks} is more than the {world_size} ranks of the job")
    if batch.array and "%a" in run.dir:
        raise InputError(
            f"run.dir is {run.dir}, and each array element already has its own directory below it: omit %a"
        )
    if run.local_ranks:
        raise SettingsError(f"run.local_ranks is {run.local_ranks}, but Slurm starts the ranks: omit it")
    if batch.warn_seconds > _MAX_WARN_SECONDS:
        raise InputError(f"--warn-seconds is {batch.warn_seconds}, but Slurm allows at most {_MAX_WARN_SECONDS}")
    if 0 < batch.limit_seconds <= batch.signal_seconds:
        raise InputError(
            f"--time {batch.time} is {batch.limit_seconds} s, but the job is asked to stop {batch.signal_seconds} "
            "s before that: increase it, or reduce --warn-seconds"
        )


def early_signal_warning(batch: SlurmResources) -> str:
    """A warning if the request to stop may come as soon as the job starts; else empty."""
    if not 0 < batch.limit_seconds <= batch.signal_seconds + _EARLY_SECONDS:
        return ""
    return (
        f"this job may be stopped at once, each time it starts: --time {batch.time} is {batch.limit_seconds} s, it is "
        f"asked to stop {batch.signal_seconds} s before that, and Slurm may ask up to {_EARLY_SECONDS} s earlier. "
        "Increase --time, or reduce --warn-seconds"
    )


def seconds(time: str) -> int:
    """The seconds of a time in Slurm's notation, 0 for no limit. Raises InputError for anything else."""
    if time.upper() in ("UNLIMITED", "INFINITE", "-1"):
        return 0
    if found := re.fullmatch(r"(\d+)-(\d+)(?::(\d+))?(?::(\d+))?", time, re.ASCII):
        days, hours, minutes, rest = (int(part or 0) for part in found.groups())
        return ((days * 24 + hours) * 60 + minutes) * 60 + rest
    if re.fullmatch(r"\d+(:\d+){0,2}", time, re.ASCII):
        parts = [int(part) for part in time.split(":")]
        hours, minutes, rest = (*parts, 0, 0)[:3] if len(parts) == 3 else (0, *(*parts, 0)[:2])
        return (hours * 60 + minutes) * 60 + rest
    raise InputError(
        f'--time "{time}" is not a time: write minutes, minutes:seconds, hours:minutes:seconds, days-hours, '
        "days-hours:minutes or days-hours:minutes:seconds; 0 or UNLIMITED for no limit"
    )


def this_python() -> str:
    """The Python that checks the job; outside of virtual environments its name alone, so that modules decide."""
    path = Path(sys.executable)
    return str(path) if sys.prefix != sys.base_prefix else path.name


def first_element(array: str) -> str:
    """The first number of a job array, e.g. "4" of "4-9%2". Raises InputError if there is none."""
    numbers = r"(\d+)(?:-\d+(?::\d+)?)?"
    found = re.fullmatch(rf"{numbers}(?:,{numbers})*(?:%\d+)?", array, re.ASCII)
    if not found:
        raise InputError(f'--array "{array}" is not an array: write e.g. 0-9, 1,4,7 or 0-99%10 (ten at a time)')
    return found[1]
