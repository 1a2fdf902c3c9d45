"""`AllocatedNodes`: the nodes of the Slurm job in which a supervisor runs, and which of them are lost.

A node is lost if Slurm says so, or if it is silent while another one answers. A step that Slurm or the node refuses
shows neither: sites limit the steps of a job, and their share of the interconnect.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from hpctrain.launch.command import step_options
from hpctrain.launch.environment import for_launcher, slurm_job_id, slurm_node
from hpctrain.launch.slurm_hosts import expand_hosts

_SECONDS_TO_ANSWER = 20.0
_AT_ONCE = "--immediate=10"  # else srun waits for a step without a word, which would look like the node's silence
_STEPS_AT_ONCE = 16
_NAME_OF_NODE = ("printenv", "SLURMD_NODENAME")
_UNREACHABLE = re.compile(r"failed on node \S+ .*(Communication|Connection|timed out|No route|Zero Bytes)")
_REFUSED = re.compile(r"error|step creation")


@dataclass(frozen=True)
class Reply:
    """What one of Slurm's commands has printed, until it ended or its time was up."""

    output: str = ""
    errors: str = ""
    is_late: bool = False

    @property
    def is_silence(self) -> bool:
        """Whether a step has failed because its node did not react."""
        return bool(_UNREACHABLE.search(self.errors)) or (self.is_late and not _REFUSED.search(self.errors))


class AllocatedNodes:
    """Outside of a Slurm job it has no nodes.

    Attributes:
        nodes: those that are not lost, in Slurm's order.
    """

    def __init__(self, name: str, nodes: Sequence[str]) -> None:
        """`name`: of the supervisor."""
        self._name = name
        self.nodes = list(nodes)

    def sweep(self, launch: int | None) -> list[str]:
        """Run `sweep.py` on the nodes, as a `test`."""
        arguments = [self._name] if launch is None else [self._name, str(launch)]
        return self.test([sys.executable, "-m", "hpctrain.supervise.sweep", *arguments])

    def test(self, command: Sequence[str] = _NAME_OF_NODE) -> list[str]:
        """Returns the nodes that are lost, and drops them. `command` prints the name of its node."""
        if self.nodes in ([], [slurm_node()]):
            return []
        before, allocated = self.nodes, still_allocated(self.nodes)
        dead = _dead_nodes(command, allocated)
        self.nodes = [node for node in allocated if node not in dead]
        return [node for node in before if node not in self.nodes]

    def is_preempted(self) -> bool:
        """At a preemption Slurm sends TERM to the ranks some time before the batch script."""
        return bool(self.nodes) and this_job().get("PreemptTime", "")[:1].isdecimal()


def this_job() -> dict[str, str]:
    """The fields that Slurm shows for the job of this process; none if it does not answer."""
    if number := slurm_job_id():
        for job in _records("job", number):  # the number of one element of an array also names all the others
            if job.get("JobId", number) == number:
                return job
    return {}


def still_allocated(nodes: Sequence[str]) -> list[str]:
    """These nodes without those that Slurm has taken from the running job."""
    job = this_job()
    if job.get("JobState") != "RUNNING" or "NodeList" not in job:
        return list(nodes)
    allocated = set(expand_hosts(job["NodeList"]))
    return [node for node in nodes if node in allocated]


def step_on_each(nodes: Sequence[str]) -> list[str]:
    """The command that starts one task on each of these nodes, beside the ranks."""
    return ["srun", "--overlap", "--mpi=none", "--ntasks-per-node=1", *step_options(nodes, len(nodes)), _AT_ONCE]


def ask_slurm(command: Sequence[str]) -> Reply:
    """Run one of Slurm's commands, for a limited time."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_SECONDS_TO_ANSWER, env=for_launcher()
        )
    except subprocess.TimeoutExpired as late:
        return Reply(_text(late.stdout), _text(late.stderr), is_late=True)
    except OSError:
        return Reply()
    return Reply(_text(done.stdout), _text(done.stderr))


def _dead_nodes(command: Sequence[str], nodes: Sequence[str]) -> set[str]:
    """The nodes on which `command` does not run, and which are silent or which Slurm cannot reach."""
    answered = ask_slurm([*step_on_each(nodes), *command]).output.split()
    missing = [node for node in nodes if node not in answered]
    # A step may fail as a whole for one node. And a node on which Python is slow to start is not lost.
    alone = ["sh", "-c", f'{shlex.join(_NAME_OF_NODE)}; exec "$@"', "sh", *command]
    with ThreadPoolExecutor(_STEPS_AT_ONCE) as pool:
        replies = pool.map(ask_slurm, [[*step_on_each([node]), *alone] for node in missing])
        failed = {node: reply for node, reply in zip(missing, replies, strict=True) if node not in reply.output.split()}
    if not failed:
        return set()
    states = {record.get("NodeName"): record.get("State", "") for record in _records("node", ",".join(failed))}
    dead = {node for node in failed if re.search(r"^DOWN|NOT_RESPONDING|\*", states.get(node, ""))}
    if len(failed) < len(nodes):  # if none answers, the fault is Slurm's, or the job is being ended
        dead.update(node for node, reply in failed.items() if reply.is_silence)
    return dead


def _records(kind: str, names: str) -> list[dict[str, str]]:
    """The fields of each job or node. The first of a name counts: a user's comment may contain the same text."""
    lines = ask_slurm(["scontrol", "show", kind, "--oneliner", names]).output.splitlines()
    return [dict(reversed(re.findall(r"(?<!\S)(\w+)=(\S*)", line))) for line in lines if "=" in line]


def _text(output: bytes | None) -> str:
    return (output or b"").decode(errors="replace")
