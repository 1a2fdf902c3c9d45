"""Process sets: all ranks of the job, and sets of some of them."""

from __future__ import annotations

import atexit
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from hpctrain.collectives.group import Group
from hpctrain.compat.horovod.negotiation import HorovodInternalError, Negotiation
from hpctrain.compat.horovod.timeline import TIMELINE
from hpctrain.launch.environment import horovod_timeline
from hpctrain.launch.world import init as join_world

_NOT_INITIALIZED = "Horovod has not been initialized; use hvd.init()."


class Membership(NamedTuple):
    """The data of a process set on a rank that belongs to it: its ranks, and their negotiation."""

    group: Group
    negotiation: Negotiation


class ProcessSet:
    """A group of ranks that run collectives together. Pass it to `init` or `add_process_set` before you use it.

    Args:
        ranks_or_comm: a list of ranks, or a communicator of mpi4py.

    Attributes:
        process_set_id: the number of the set, which is 0 for the set of all ranks. It is None until the set is added.
        ranks: the ranks of the set, in ascending order. For a communicator, they are known once the set is added.
        mpi_comm: the communicator, if you have passed one.
    """

    def __init__(self, ranks_or_comm: Iterable[int] | Any) -> None:
        is_ranks = isinstance(ranks_or_comm, Iterable)
        self.ranks: list[int] = sorted(ranks_or_comm) if is_ranks else []
        self.mpi_comm: Any = None if is_ranks else ranks_or_comm
        self.process_set_id: int | None = None
        self._membership: Membership | None = None

    def __repr__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"

    def included(self) -> bool:
        """Return whether this rank belongs to the set."""
        return rank() in self.ranks

    def size(self) -> int | None:
        """Return the number of ranks in the set, or None if the set has not been added."""
        return None if self.process_set_id is None else len(self.ranks)

    def rank(self) -> int | None:
        """Return the number of this rank in the set, or None if it is not a member or the set has not been added."""
        return self.ranks.index(rank()) if self.process_set_id is not None and self.included() else None

    @property
    def membership(self) -> Membership:
        """The data that collectives need.

        Raises HorovodInternalError before `init`, and ValueError if this rank cannot run any in this set.
        """
        if self._membership is None:
            if not is_initialized():
                raise HorovodInternalError(_NOT_INITIALIZED)
            here = rank()
            why = "was not given to add_process_set()" if self.process_set_id is None else f"rank {here} is not in it"
            raise ValueError(f"{self}: {why}")
        return self._membership

    def open(self, number: int, group: Group | None) -> None:
        """Make the set usable; `group` are its ranks, None if this rank is not one of them. All its ranks."""
        self.process_set_id = number
        self._membership = None if group is None else Membership(group, Negotiation(group, self.ranks, number))

    def close(self) -> None:
        """Make the set unusable. All its ranks."""
        if self._membership is not None:
            self._membership.negotiation.close()
        self._membership = self.process_set_id = None


global_process_set = ProcessSet([])
"""All ranks."""

_ADDED: list[ProcessSet] = []
_WORLD: list[Group] = []  # at most one: the group of all ranks
_MADE: list[Group] = []  # the same group, if `init` has created it


def init(
    comm: Group | Sequence[int] | Any = None,
    process_sets: Sequence[ProcessSet | Sequence[int]] | Literal["dynamic"] | None = None,
) -> None:
    """Join the other ranks. Call this before any other function; a second call only adds new process sets.

    If the environment variable HOROVOD_TIMELINE is set, `start_timeline` is called with its value.

    Args:
        comm: the ranks that train together, which must all call this. Pass a communicator of mpi4py, a list of ranks,
            or a group of hpctrain. Default: all ranks of the job.
        process_sets: a list of process sets to create, or "dynamic" if you will call `add_process_set` later.

    Raises ValueError, and has no effect, if this rank is not in the list `comm`, or if `add_process_set` would refuse
    one of the sets.
    """
    is_first = not is_initialized()
    if is_first:
        world = comm if isinstance(comm, Group) else _part_of_job(comm)
        _WORLD[:] = [world]
        global_process_set.ranks = list(range(world.size))
        global_process_set.open(0, world.split(0))
        atexit.register(_leave)
        path, mark_cycles = horovod_timeline()
        if path:
            start_timeline(path, mark_cycles)
    try:
        for process_set in () if isinstance(process_sets, str) else process_sets or ():
            if not isinstance(process_set, ProcessSet) or process_set.process_set_id is None:
                add_process_set(process_set)
    except ValueError:
        if is_first:
            shutdown()
        raise


def _part_of_job(comm: Any) -> Group:
    job = join_world()
    if not comm:
        return job
    ranks = list(comm if isinstance(comm, Iterable) else comm.allgather(job.rank))
    if job.rank not in ranks:
        raise ValueError(f"init(comm={ranks}): rank {job.rank} is not in it, and must not call init")
    _MADE.append(job.create_group(ranks))
    return _MADE[0]


def shutdown() -> None:
    """Release everything that `init` has created. All ranks must call this.

    An operation that some ranks have not submitted yet fails with HorovodInternalError.
    """
    for process_set in [*_ADDED, global_process_set]:
        process_set.close()
    _ADDED.clear()
    _WORLD.clear()
    while _MADE:
        _MADE.pop().close()
    TIMELINE.stop()
    atexit.unregister(_leave)


def is_initialized() -> bool:
    """Return True after `init`, until `shutdown` is called."""
    return bool(_WORLD)


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Start to record when each rank submits each tensor, when the tensor is sent, and when it is complete.

    Rank 0 writes the file when you call `stop_timeline`, or when the script ends.

    Args:
        file_path: the file for the record. Open it with ui.perfetto.dev or chrome://tracing.
        mark_cycles: whether to record also when the ranks exchange the names of the submitted tensors.

    Raises HpctrainError if the file cannot be written.
    """
    if rank() == 0:
        TIMELINE.start(Path(file_path), mark_cycles)


def stop_timeline() -> None:
    """Stop the record of `start_timeline`, and write its file. If nothing is being recorded, do nothing."""
    TIMELINE.stop()


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Create a process set, which is a group of ranks that can run collectives without the others.

    All ranks of the job must call this, including the ranks that are not in the set.

    Args:
        process_set: a list of ranks, or a `ProcessSet`. All ranks must pass the same set, unless the sets are given by
            communicators, where each rank passes its own.

    Returns:
        The `ProcessSet`, for the argument `process_set` of a collective.

    Raises ValueError on all ranks if they pass different lists, ranks that do not exist, or the ranks of an existing
    set.
    """
    world = world_group()
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    if made.mpi_comm is not None:
        made.ranks = sorted(made.mpi_comm.allgather(world.rank))
    asked = world.comm.gather_objects(made.ranks)
    differ = [ranks for place, ranks in enumerate(asked) if ranks not in asked[:place]]
    if len(differ) > 1 and not all(world.comm.gather_objects(made.mpi_comm is not None)):
        raise ValueError(f"add_process_set: all ranks must pass the same list of ranks, but they passed {asked}")
    for ranks in differ:
        if not set(ranks) <= set(range(world.size)) or len(set(ranks)) < len(ranks) or not ranks:
            raise ValueError(f"add_process_set: {ranks} must be different ranks, from 0 to {world.size - 1}")
        if others := [other for other in (global_process_set, *_ADDED) if other.ranks == ranks]:
            raise ValueError(f"add_process_set: there is already a set of these ranks: {others[0]}")
    part = world.split(made.ranks[0] if made.included() else world.size)
    if not made.included():
        part.close()
    for ranks in differ:
        its = made if ranks == made.ranks else ProcessSet(ranks)
        number = 1 + max((other.process_set_id or 0 for other in _ADDED), default=0)
        its.open(number, part if its.included() else None)
        _ADDED.append(its)
    return made


def remove_process_set(process_set: ProcessSet) -> bool:
    """Remove a process set. All ranks of the job must call this.

    Args:
        process_set: a set from `add_process_set` or `init`.

    Returns:
        Whether the set was removed. The set of all ranks cannot be removed, and neither can a set with operations that
        have not started yet.
    """
    if process_set not in _ADDED:
        return False
    waiting = process_set._membership.negotiation.waiting if process_set._membership else []
    if any(world_group().comm.gather_objects(waiting)):
        return False
    removed = world_group().comm.gather_objects(process_set.ranks)
    _ADDED[:] = [other for other in _ADDED if other.ranks not in removed]
    process_set.close()
    return True


def rank() -> int:
    """Return the number of this rank in the job, from 0."""
    return world_group().rank


def size() -> int:
    """Return the number of ranks in the job."""
    return world_group().size


def local_rank() -> int:
    """Return the number of this rank among the ranks of its node, from 0."""
    return world_group().local_rank


def local_size() -> int:
    """Return the number of ranks on this node."""
    return world_group().local_size


def cross_rank() -> int:
    """Return the number of this node among the nodes that have a rank with this `local_rank`."""
    return _nodes_across().index(world_group().node)


def cross_size() -> int:
    """Return the number of nodes that have a rank with this `local_rank`."""
    return len(_nodes_across())


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of ranks."""
    return len(set(Counter(world_group().topology.nodes).values())) == 1


def mpi_enabled() -> bool:
    """Return whether the ranks communicate over MPI."""
    return world_group().comm.native is not None


def mpi_built() -> bool:
    """Return True, because scripts call this function to find out whether `mpirun` can start them."""
    return True


def mpi_threads_supported() -> bool:
    """Return True, because several threads may submit tensors."""
    return True


def nccl_built() -> int:
    """Return 0, although tensors on GPUs are sent by torch's NCCL.

    Horovod's examples multiply the learning rate of Adasum by `local_size` if this function returns more than 0,
    because Horovod with NCCL averages within a node. Here, Adasum always combines all ranks, so that factor would be
    wrong.
    """
    return 0


def cuda_built() -> bool:
    """Return whether the script has imported a build of torch for NVIDIA's GPUs."""
    return bool(getattr(sys.modules.get("torch.version"), "cuda", None))


def rocm_built() -> bool:
    """Return whether the script has imported a build of torch for AMD's GPUs."""
    return bool(getattr(sys.modules.get("torch.version"), "hip", None))


def not_built() -> bool:
    """Return False, because hpctrain does not have Horovod's backends Gloo, DDL and CCL."""
    return False


def _leave() -> None:
    """Runs at the end of the process, because others may still need this rank for operations that it has not waited
    for.

    With MPI, ranks wait for each other at the end in any case: so they can inform ranks that wait for them.
    """
    memberships = [its._membership for its in [*_ADDED, global_process_set] if its._membership is not None]
    for negotiation, closing in [(its.negotiation, its.negotiation.come()) for its in memberships if mpi_enabled()]:
        with suppress(HorovodInternalError):
            negotiation.wait(closing)
    for membership in memberships:
        membership.negotiation.leave(seconds=1.0)
    TIMELINE.stop()


def _nodes_across() -> list[int]:
    world = world_group()
    return sorted(node for node, ranks in Counter(world.topology.nodes).items() if ranks > world.local_rank)


def world_group() -> Group:
    """All ranks that were given to `init`. Raises ValueError before `init`."""
    if not _WORLD:
        raise ValueError(_NOT_INITIALIZED)
    return _WORLD[0]
