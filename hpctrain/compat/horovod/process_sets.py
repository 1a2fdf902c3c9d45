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
    """Some ranks that run collectives together. It can be used after it was passed to `init` or `add_process_set`.

    Attributes:
        process_set_id: its number, 0 for the set of all ranks; None while it cannot be used.
        ranks: its ranks, in ascending order.
        mpi_comm: the mpi4py communicator given instead of ranks, which are then determined later.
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
        """Whether this rank belongs to it."""
        return rank() in self.ranks

    def size(self) -> int | None:
        """Number of its ranks; None while it cannot be used."""
        return None if self.process_set_id is None else len(self.ranks)

    def rank(self) -> int | None:
        """This rank's number in the set; None while the set cannot be used, and if this rank does not belong to it."""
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
    """Initialise communication with the other ranks; a second call only adds new process sets.

    `comm` are the ranks that train together, and all of them call this: a communicator of mpi4py, a list of ranks of
    the job, or a group of hpctrain; by default all ranks of the job. Process sets can be given here or to
    `add_process_set`, which "dynamic" announces. Raises ValueError, without any effect, if this rank is not in the
    list, or if `add_process_set` raises it. If the environment variable HOROVOD_TIMELINE is set, `start_timeline` is
    called with its value.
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
    """Release everything that `init` created.

    Operations that some ranks have not submitted fail with HorovodInternalError.

    All ranks.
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
    """Whether `init` was called, and `shutdown` not since."""
    return bool(_WORLD)


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Start to record when each tensor is submitted by which rank, when its communication begins, and when it is
    complete.

    Rank 0 records it, and writes the file when `stop_timeline` is called or the script ends: for ui.perfetto.dev or
    chrome://tracing. With `mark_cycles` it also has the times at which ranks exchange the names of submitted tensors.
    Raises HpctrainError if the file cannot be written.
    """
    if rank() == 0:
        TIMELINE.start(Path(file_path), mark_cycles)


def stop_timeline() -> None:
    """Write the file given to `start_timeline`. Does nothing without one."""
    TIMELINE.stop()


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Create a process set of these ranks. All ranks of the job must call, including those that are not in it.

    Sets given by communicators may differ between ranks, because each rank gives its own. Raises ValueError on all
    ranks if ranks otherwise give different sets, ranks that do not exist, or the ranks of an existing set.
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
    """Remove a process set; returns whether that was possible. All ranks.

    It is not for the set of all ranks, and for sets with operations that have not started.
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
    """This rank among all ranks of the job."""
    return world_group().rank


def size() -> int:
    """Number of ranks of the job."""
    return world_group().size


def local_rank() -> int:
    """This rank among those of its node."""
    return world_group().local_rank


def local_size() -> int:
    """Number of ranks on this node."""
    return world_group().local_size


def cross_rank() -> int:
    """This node among those that have a rank of this `local_rank`."""
    return _nodes_across().index(world_group().node)


def cross_size() -> int:
    """Number of nodes that have a rank of this `local_rank`."""
    return len(_nodes_across())


def is_homogeneous() -> bool:
    """Whether all nodes have the same number of ranks."""
    return len(set(Counter(world_group().topology.nodes).values())) == 1


def mpi_enabled() -> bool:
    """Whether ranks communicate over MPI, and not only through shared memory."""
    return world_group().comm.native is not None


def mpi_built() -> bool:
    """True, because scripts use this to find out whether `mpirun` can start them."""
    return True


def mpi_threads_supported() -> bool:
    """True: several threads may submit tensors."""
    return True


def nccl_built() -> int:
    """0, although tensors on GPUs travel by torch's NCCL.

    Horovod's examples ask this to multiply the learning rate of Adasum by `local_size`, because its build with NCCL
    averages within a node. Here Adasum always combines all ranks.
    """
    return 0


def cuda_built() -> bool:
    """Whether the script has imported a torch for NVIDIA's GPUs."""
    return bool(getattr(sys.modules.get("torch.version"), "cuda", None))


def rocm_built() -> bool:
    """The same for AMD's."""
    return bool(getattr(sys.modules.get("torch.version"), "hip", None))


def not_built() -> bool:
    """False: Horovod's other ways to communicate are not here."""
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
