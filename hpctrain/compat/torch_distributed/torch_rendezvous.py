"""Rendezvous: ranks find each other by their launcher, or by the store that torch gives them."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any

from torch.distributed import GroupMember, Store  # type: ignore[attr-defined]

from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.collectives.device.torch_store import common_store
from hpctrain.collectives.group import Group
from hpctrain.comm.local.rendezvous import meet
from hpctrain.compat.torch_distributed.torch_process_group import HpctrainProcessGroup
from hpctrain.compat.torch_distributed.torch_work import Background
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.world import init, joined

_MPI_TIMEOUT = timedelta(minutes=30)  # torch passes no timeout to the backend "mpi"

Rendezvous = Iterator[tuple[Store, int, int]]


@cache
def background() -> Background:
    """The background thread of all process groups of this process."""
    keep_freed_memory()  # each step allocates the same sizes
    made = Background()
    atexit.register(made.end)  # before that of MPI, which ends later
    return made


def create(options: Any, backend_options: Any = None) -> HpctrainProcessGroup:
    """The process group for torch's `_DistributedBackendOptions`. All its ranks must call."""
    if backend_options is not None:
        raise ValueError(f"pg_options={backend_options}: the backend hpctrain has none")
    ranks, rank, size = options.global_ranks_in_group, options.group_rank, options.group_size
    return HpctrainProcessGroup(_group_of(ranks, rank, size, options.store), background(), options.timeout, "hpctrain")


class MpiBackend:
    """The interface that torch expects of the backend "mpi"."""

    @staticmethod
    def create(ranks: Sequence[int]) -> HpctrainProcessGroup:
        """The process group of these ranks, by default of all. Its ranks must call."""
        default = GroupMember.WORLD
        group = default.group.create_group(ranks) if isinstance(default, HpctrainProcessGroup) else init().split(0)
        return HpctrainProcessGroup(group, background(), _MPI_TIMEOUT, "mpi")


class MpiStore(Store):
    """Replaces the empty store that torch creates for the backend "mpi": groups of other backends need one."""

    def __new__(cls) -> Any:
        """A store of all ranks, which must all call."""
        return meet_at_store(init())[0]


def _group_of(ranks: Sequence[int], rank: int, size: int, store: Store) -> Group:
    """Ranks of the default group, those of `hpctrain.init()`, all that the launcher started, or those of the store."""
    default = GroupMember.WORLD
    if ranks and isinstance(default, HpctrainProcessGroup):
        return default.group.create_group(ranks)
    here, has_all_ranks = joined(), default is None or default.size() == size
    if here is not None and has_all_ranks and (here.rank, here.size) == (rank, size):
        return here.split(0)
    launcher = detect_launcher()
    if launcher.name != "torchrun" and launcher.size in (size, None) and launcher.rank == rank:
        world = init()
        if world.size != size:
            raise EnvironmentProblem(
                f"init_process_group with {size} ranks, and {launcher.name} has started {world.size}"
            )
        return world.split(0)
    return Group(meet(store, rank, size))


def env_rendezvous(original: Callable[..., Rendezvous]) -> Callable[..., Rendezvous]:
    """The handler of env://, for any backend; without MASTER_ADDR and related variables it uses the launcher's
    information.
    """

    def handler(url: str, **options: Any) -> Rendezvous:
        found = None
        with suppress(ValueError):  # a variable is not set
            found = next(original(url, **options))
        yield found or meet_at_store(init())

    return handler


def meet_at_store(world: Group) -> tuple[Store, int, int]:
    """A store on rank 0; returned with this rank and the number of ranks. All ranks."""
    return common_store(world.comm, world.num_nodes), world.rank, world.size
