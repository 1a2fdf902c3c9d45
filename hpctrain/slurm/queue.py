"""Slurm's queue: submit, look at, hold and release jobs, by Slurm's own commands."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hpctrain.base.printable import say
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import sbatch_environment

# Final states of a job. In all others it waits, runs, or is being cleaned up.
_FINAL = {
    "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED", "TIMEOUT",
}  # fmt: skip
# Reasons to wait that do not pass when other jobs end.
_PAST_A_LIMIT = re.compile(r"Partition(Config|TimeLimit|NodeLimit)|PerJob|Invalid(Account|QOS)|NotAllowed")
# The second form is that of a site's wrapper that drops --parsable.
_SUBMITTED = re.compile(r"^(?:Submitted batch job )?(\d+)(?:(?:;| on cluster )([\w.-]+))?\s*$", re.MULTILINE)


@dataclass(frozen=True)
class JobId:
    """A submitted job. Each cluster of a site numbers its jobs by itself."""

    number: str
    cluster: str = ""  # empty: the default one

    @property
    def options(self) -> list[str]:
        """The options with which Slurm's commands address its cluster."""
        return ["-M", self.cluster] if self.cluster else []

    def __str__(self) -> str:
        return f"{self.number} on cluster {self.cluster}" if self.cluster else self.number


@dataclass(frozen=True)
class JobState:
    """State of a job according to Slurm."""

    state: str  # "PENDING", "RUNNING", ...
    reason: str = ""  # why it waits, or why it failed
    nodes: str = ""
    exit_code: int = 0  # of its script; valid after the job has ended

    @property
    def is_over(self) -> bool:
        """Whether it has ended and will not be requeued."""
        return self.state in _FINAL

    @property
    def is_past_a_limit(self) -> bool:
        """Whether it waits because its partition, account or QOS does not allow such a job."""
        return self.state == "PENDING" and _PAST_A_LIMIT.search(self.reason) is not None

    @property
    def code(self) -> int:
        """The exit code of a job that has ended: that of its script, and 1 if Slurm or a signal ended it."""
        if self.state == "COMPLETED":
            return 0
        return (self.exit_code if self.state == "FAILED" else 0) or 1

    def __str__(self) -> str:
        where = f" on {self.nodes}" if self.nodes else ""
        why = f" ({self.reason})" if self.reason else ""
        return f"{self.state.lower().replace('_', ' ')}{where}{why}"


def submit(script: str, options: Sequence[str] = (), hold: bool = False) -> JobId:
    """Submit a job with these options of sbatch. With `hold` it waits until `release`. Shows the site's warnings.

    Raises EnvironmentProblem without Slurm, and with sbatch's message if sbatch refuses it.
    """
    try:
        done = _run(["sbatch", "--parsable", *(["--hold"] if hold else []), *options], script)
    except EnvironmentProblem as problem:
        if "timed out" not in str(problem):
            raise
        raise EnvironmentProblem(f"{problem}; the job may be in the queue nevertheless: see squeue --me") from None
    if done.stderr.strip():
        say(done.stderr.rstrip(), file=sys.stderr)
    found = _SUBMITTED.findall(done.stdout)  # a site may add lines
    if not found:
        raise EnvironmentProblem(f"sbatch returned no job number: {done.stdout.strip() or 'no output'}")
    return JobId(*found[-1])


def why_not_now(script: str, options: Sequence[str] = ()) -> str:
    """Slurm's reason why a job cannot start on the present nodes, even without other jobs; "" if it can.

    The reason may be temporary, as a node that is down. `submit` reports permanent errors. Raises EnvironmentProblem
    without Slurm.
    """
    try:
        _ask(["sbatch", "--test-only", *options], script)
    except EnvironmentProblem as problem:
        if "configuration is not available" not in str(problem):
            return ""
        return "Requested node configuration is not available"
    return ""


def accepts(options: Sequence[str]) -> bool:
    """Whether Slurm would take a job with these options, and has nodes for it."""
    try:
        _ask(["sbatch", "--test-only", *options], "#!/bin/sh\n")
    except EnvironmentProblem:
        return False
    return True


def needs_log_folder() -> bool:
    """Whether this Slurm fails a job if the folder of its log is missing. Since 23.02 it creates the folder."""
    try:
        version = re.match(r"slurm\S* (\d+)\.", _ask(["sinfo", "--version"]))
    except EnvironmentProblem:
        return False
    return version is not None and int(version[1]) < 23


def num_nodes(options: Mapping[str, str]) -> int:
    """Nodes of the largest partition that these options of sbatch allow, including those that are down; 0: unknown."""
    return _largest_in_partitions("%D", options)


def threads_per_core(options: Mapping[str, str]) -> int:
    """Hardware threads of a core in the partitions that these options of sbatch allow; 0: unknown."""
    return _largest_in_partitions("%Z", options)


def _largest_in_partitions(field: str, options: Mapping[str, str]) -> int:
    only = [f"--partition={options['--partition']}"] if options.get("--partition") else []
    answer = _ask_cluster(options, "sinfo", *only, "--noheader", "--noconvert", f"--format=%P {field}")
    return max(map(int, re.findall(r"^(?!CLUSTER:)\S+ +(\d+)\+? *$", answer, re.MULTILINE)), default=0)


def job_defaults(options: Mapping[str, str]) -> list[dict[str, int]]:
    """DefCpuPerGPU and DefMemPerGPU, -CPU or -Node (MiB), as far as set, for each partition that the job may get."""
    of_cluster = _defaults_in(_ask_cluster(options, "scontrol", "show", "config"))
    partitions = _ask_cluster(options, "scontrol", "show", "partition", "--all", "--oneliner")
    marks = {f"PartitionName={name}" for name in options.get("--partition", "").split(",") if name} or {"Default=YES"}
    defaults = []
    for partition in re.split(r"(?=PartitionName=)", partitions):
        if marks.intersection(partition.split()):
            of_partition = _defaults_in(partition)
            if "DefMemPerNode" in of_partition:  # it replaces the cluster's value for each CPU
                of_partition["DefMemPerCPU"] = 0
            defaults.append(of_cluster | of_partition)
    return defaults or [of_cluster]


def _defaults_in(text: str) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"\b(Def(?:Cpu|Mem)Per\w+) *= *([1-9]\d*)", text)}


def _ask_cluster(options: Mapping[str, str], program: str, *arguments: str) -> str:
    """Ask the cluster that these options of sbatch name. Empty without Slurm, or if the site forbids the question."""
    clusters = ["-M", options["--clusters"]] if options.get("--clusters") else []
    try:
        return _ask([program, *clusters, *arguments])
    except EnvironmentProblem:
        return ""


def release(job: JobId) -> None:
    """Release a held job. Raises EnvironmentProblem."""
    _ask(["scontrol", *job.options, "release", job.number])


def cancel(job: JobId) -> None:
    """Cancel a waiting or running job. Raises EnvironmentProblem."""
    _ask(cancel_command(job))


def cancel_command(job: JobId) -> list[str]:
    """The command that cancels this job, and not one of the same number on another cluster."""
    return ["scancel", *job.options, job.number]


def hostnames(nodes: str) -> list[str]:
    """The names in a list as Slurm writes it, "n[1-2,7]". Raises EnvironmentProblem."""
    return _ask(["scontrol", "show", "hostnames", nodes]).split()


def keep_to(job: JobId, nodes: Sequence[str]) -> None:
    """Restrict a waiting job to these nodes. Raises EnvironmentProblem."""
    _ask(["scontrol", *job.options, "update", f"job={job.number}", f"ReqNodeList={','.join(nodes)}"])


def look(job: JobId) -> JobState | None:
    """The state of a job; None if Slurm does not know it, or no longer does: it forgets jobs after some minutes.

    Raises EnvironmentProblem if Slurm does not answer.
    """
    try:
        return parse(_ask(["scontrol", *job.options, "show", "job", "--oneliner", job.number]))
    except EnvironmentProblem as problem:
        if re.search(r"Invalid job id|Job \d+ not found", str(problem)):
            return None
        raise


def recorded_end(job: JobId) -> JobState | None:
    """How a job ended that the controller has forgotten, according to Slurm's accounting; None if that does not say."""
    fields = ("--allocations", "--noheader", "--parsable2", "--format=State,ExitCode,NodeList")
    try:
        answer = _ask(["sacct", *job.options, f"--jobs={job.number}", *fields])
    except EnvironmentProblem:
        return None
    records = re.findall(r"^([A-Z_]+)[^|]*\|(\d+):\d+\|(.*)$", answer, re.MULTILINE)  # "CANCELLED by 7|0:0|n1"
    states = [JobState(state, "", nodes.removeprefix("None assigned"), int(code)) for state, code, nodes in records]
    return states[-1] if states and states[-1].is_over else None


def consumed_energy(steps: list[str]) -> dict[str, tuple[int, int]]:
    """Joules and seconds of those steps, such as "812.0", that have completed and whose energy Slurm has recorded."""
    fields = ("--noheader", "--parsable2", "--noconvert", "--format=JobIDRaw,State,ConsumedEnergyRaw,ElapsedRaw")
    try:
        answer = _ask(["sacct", f"--jobs={','.join(steps)}", *fields]) if steps else ""
    except EnvironmentProblem:
        return {}
    # Without a reading the energy is 0, empty, or nearly 2**64.
    records = re.findall(r"^([\d.]+)\|COMPLETED\|([1-9]\d{0,15})\|([1-9]\d*)$", answer, re.MULTILINE)
    return {step: (int(joules), int(seconds)) for step, joules, seconds in records if step in steps}


def parse(line: str) -> JobState:
    """Parse the output of `scontrol show job --oneliner` for one job."""

    def said(name: str) -> str:
        found = re.search(
            rf"(?<!\S){name}=(\S*)", line
        )  # the first match: a comment of the user may contain the same text
        return "" if found is None or found[1] in ("None", "(null)") else found[1]

    code = int(said("ExitCode").partition(":")[0] or 0)  # after the colon: the signal that ended the script
    return JobState(said("JobState"), said("Reason"), said("NodeList"), code)


def _ask(command: list[str], text: str = "") -> str:
    return _run(command, text).stdout


def _run(command: list[str], text: str) -> subprocess.CompletedProcess[str]:
    try:
        done = subprocess.run(
            command, input=text, env=sbatch_environment(), capture_output=True, text=True, errors="replace", check=False
        )
    except FileNotFoundError:
        raise EnvironmentProblem(
            f"{command[0]} not found: submit on a machine with Slurm, e.g. a login node; --dry-run shows the script"
        ) from None
    except OSError as error:
        raise EnvironmentProblem(f"{command[0]} cannot be run: {error.strerror}") from None
    if done.returncode:
        said = done.stderr.strip() or done.stdout.strip() or f"exit code {done.returncode}"
        raise EnvironmentProblem(f"{command[0]} failed: {said}")
    return done
