"""`Nodes`: the ranks of a group by node, and the leaders that communicate with other nodes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, TypeVar
from weakref import ReferenceType

import numpy as np

from hpctrain.base.cached import cached_without_lock
from hpctrain.collectives.agreement import DIFFERENT, NO_ARRAY, DifferentCallsError, MatchedMessages, matched_all_reduce
from hpctrain.collectives.node_barrier import SLOT_BYTES, NodeBarrier
from hpctrain.collectives.node_reduction import SliceOwner
from hpctrain.collectives.scratch import Scratch
from hpctrain.comm.background import BackgroundTask, Channel, num_channels
from hpctrain.comm.communicator import Communicator, run
from hpctrain.comm.numa import numa_domain, own_cores
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.topology import Topology

T = TypeVar("T")

_SPINS = 20  # about a microsecond, in which a rank on another core will usually arrive
_NUM_CALLS = 900  # the first channels, which single collectives use in turn
_BARRIER, _MAKES_SCRATCH = 1, 2  # fingerprints: a barrier, and one before the scratch memory is created


class Nodes:
    """All ranks of `comm`, and their positions on nodes. All ranks must create it.

    All ranks must make the first use of `across`, `background_across`, `background_node`, `barrier` and `scratch`
    together.

    Attributes:
        comm: all ranks.
        node: the ranks of this rank's node.
        topology: the node and the NUMA domain of every rank.
        slice_owner: the slice that this rank sums within its node.
        num_leaders: number of leaders on each node, i.e. ranks that communicate with other nodes, each for its own
            slice of an array. It is the number of ranks on the smallest node; leaders are the local ranks 0 to
            num_leaders - 1.
        crowded: whether this rank's node has more ranks than cores.
        last_calls: the last asynchronous collectives, one for each `channel_of_call`. The next one uses the channel of
            the first, which must end before.
    """

    def __init__(self, comm: Communicator, domain: int | None = None) -> None:
        """This rank is in NUMA `domain` of its node; if that is None on any rank, all ranks determine theirs."""
        self.comm = comm
        self.node = comm.split_by_node()
        cores = own_cores()
        on_node = self.node.gather_objects((comm.rank, cores))
        lowest, found = on_node[0][0], numa_domain(cores) if domain is None else domain
        gathered = comm.gather_objects((lowest, found))
        self.topology = Topology.of_lowest_ranks([lowest for lowest, _ in gathered], [found for _, found in gathered])
        self.slice_owner = SliceOwner.of(self.node.rank, self.topology.domains_on(self.topology.nodes[comm.rank]))
        self.num_leaders = self.topology.smallest_node
        self._background = comm.split(0, comm.rank)  # not at its first use: starting a call does not block
        self._owners, self._calls = count(), count()  # numbers of channels, which ranks create in the same order
        self.last_calls: deque[ReferenceType[BackgroundTask[Any]]] = deque(maxlen=_NUM_CALLS)
        self._messages = MatchedMessages()
        self.crowded = len(on_node) > len(frozenset().union(*(cores for _, cores in on_node)))

    @property
    def is_leader(self) -> bool:
        """Whether this rank is a node leader."""
        return self.node.rank < self.num_leaders

    @cached_without_lock
    def across(self) -> Communicator:
        """The leaders for the same slice, in the order of nodes; for a rank that is not a leader, only itself."""
        if self.topology.num_nodes == 1:
            return Solo()
        if self.topology.num_nodes == self.comm.size:  # a split takes MPI several round trips
            return self.channel()
        alone = self.num_leaders + self.comm.rank
        return self.comm.split(self.node.rank if self.is_leader else alone, self.topology.nodes[self.comm.rank])

    @cached_without_lock
    def background_across(self) -> Communicator:
        """A copy of `across` for background communication."""
        if self.topology.num_nodes == self.comm.size:
            return self._background
        return self.across.split(0, self.across.rank)

    @cached_without_lock
    def background_node(self) -> Communicator:
        """A copy of `node` for background communication."""
        return self.node.split(0, self.node.rank)

    def channel(self) -> Channel:
        """A channel for background communication among all ranks, for a permanent owner.

        All ranks, in the same order.
        """
        return self._new_channel(self._background)

    def channel_across(self) -> Channel:
        """Like `channel`, among the ranks of `across`."""
        return self._new_channel(self.background_across)

    def channel_on_node(self) -> Channel:
        """Like `channel`, among the ranks of this node."""
        return self._new_channel(self.background_node)

    def _new_channel(self, comm: Communicator) -> Channel:
        """A number is used again only when tags run out: its earlier owner may still exist, or have left messages."""
        return Channel(comm, _NUM_CALLS + next(self._owners) % (num_channels(self.comm) - _NUM_CALLS))

    def channel_of_call(self) -> Channel:
        """Like `channel`, for a single collective: see `last_calls`."""
        return Channel(self._background, next(self._calls) % _NUM_CALLS)

    @cached_without_lock
    def node_barrier(self) -> NodeBarrier:
        """The barrier of this node."""
        return self.make_barrier(self._begin_anew, SLOT_BYTES if self.sums_in_barrier else 0)

    @property
    def sums_in_barrier(self) -> bool:
        """Whether `node_barrier.with_sum` is used: for several ranks on one node, each with its own core."""
        return self.topology.num_nodes == 1 < self.node.size and not self.crowded

    def make_barrier(self, on_difference: Callable[[], object] = lambda: None, slot_bytes: int = 0) -> NodeBarrier:
        """Another barrier of this node; see `NodeBarrier`."""
        return NodeBarrier(self.node, 0 if self.crowded else _SPINS, on_difference, slot_bytes)

    def _begin_anew(self) -> None:
        """Called if ranks have called different collectives, so that their numbers of turns may differ."""
        if "scratch" in self.__dict__:
            self.scratch.begin_anew()

    @cached_without_lock
    def barrier(self) -> Callable[..., None]:
        """Waits for the ranks of this node: `NodeBarrier.wait`."""
        return self.node_barrier.wait

    @cached_without_lock
    def scratch(self) -> Scratch:
        """Temporary memory of this node for communication.

        Raises CommunicationError if other ranks are in another barrier, and so would not take part.
        """
        self.group_barrier(_MAKES_SCRATCH)
        return Scratch(self.shared_memory, self.slice_owner)

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """`Communicator.shared_memory` of this node. All ranks; see `on_all_nodes`."""
        return self.on_all_nodes(lambda: self.node.shared_memory(num_bytes, purpose))

    def on_all_nodes(self, make: Callable[[], T]) -> T:
        """The result of `make`, which the ranks of each node run together, e.g. to share memory. All ranks.

        Raises its error on all ranks if it fails on one node, because the others would wait for that node later.
        """
        if self.topology.num_nodes == 1:
            return make()
        return RankGroup(self.comm.rank, self.comm.size, self.comm.gather_objects).each(make)

    def group_barrier(self, call: int = _BARRIER, place: int = 0) -> None:
        """Return when all ranks have called this. All ranks; every collective begins with this, or with `lead`.

        `call` is the fingerprint of what must be the same on all ranks, and `place` of what must be the same on those
        of a node. Raises DifferentCallsError on all ranks if one of them differs.
        """
        if self.topology.num_nodes == 1:
            self.barrier(call ^ place)
        else:
            self.lead(call, place)

    def lead(
        self,
        call: int,
        place: int = 0,
        add_up: Callable[[], object] = lambda: None,
        total: np.ndarray = NO_ARRAY,
        op: Op = Op.SUM,
    ) -> None:
        """`group_barrier`, in which the first rank of each node combines a short array for all. All ranks.

        When the ranks of its node have arrived, it calls `add_up()`, which combines their numbers into `total`, 1-D and
        in shared memory. Then it combines `total` with those of the other nodes, in place, and finishes it.
        """
        across, fingerprint = self.across, call ^ place  # `across` is created by all ranks together
        if self.node.rank > 0:
            self.node_barrier.follow(fingerprint)
            return

        def combine() -> None:
            add_up()
            if across.size > 1 and not run(matched_all_reduce(across, call, total, op.pairwise, self._messages)):
                raise DifferentCallsError.of_fingerprints()
            op.finish(total, self.comm.size)

        try:
            self.node_barrier.wait(fingerprint)
        except CommunicationError:
            run(matched_all_reduce(across, DIFFERENT, messages=self._messages))  # the other nodes must learn of it
            raise
        self.node_barrier.release(combine)

    def close(self) -> None:
        """Release shared memory and communicators. All ranks."""
        for name in ("barrier", "node_barrier", "scratch"):
            self.__dict__.pop(name, None)
        own_across = ("background_across", "across") if self.topology.num_nodes < self.comm.size else ()
        for name in (*own_across, "background_node"):
            if name in self.__dict__:
                self.__dict__[name].close()
        self._background.close()
        self.node.close()
