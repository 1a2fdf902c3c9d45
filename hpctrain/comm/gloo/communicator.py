"""The communicator over Gloo. All groups use the connections of the world, so a split opens no socket."""

from __future__ import annotations

import secrets
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn, TypeVar

import numpy as np

from hpctrain.comm.backoff import Backoff, idle
from hpctrain.comm.communicator import Request
from hpctrain.comm.local.labelled import LabelledMessages
from hpctrain.comm.object_gather import ObjectGather
from hpctrain.comm.shared_memory import shared_segments
from hpctrain.comm.window import SharedWindow
from hpctrain.errors import EnvironmentProblem

if TYPE_CHECKING:
    from hpctrain.comm.gloo.torch_exits import RankExits
    from hpctrain.comm.gloo.torch_mailbox import GlooMailbox

T = TypeVar("T")

GLOO = "Gloo"
"""The beginning of `library`."""

_GATHER_TAG, _BARRIER_TAG = -1, -2


@dataclass(frozen=True)
class GlooProcess:
    """What all groups of this process share.

    Attributes:
        nodes: for each rank of the world, a value that is equal on the ranks that share memory.
    """

    mailbox: GlooMailbox
    exits: RankExits
    nodes: Sequence[Hashable]
    torch_version: str


class GlooCommunicator(LabelledMessages):
    """Implements `Communicator` for ranks that torch.distributed has connected."""

    def __init__(self, process: GlooProcess, members: Sequence[int], label: int = 0) -> None:
        super().__init__(process.mailbox, members, process.mailbox.connections.rank, label)
        self._process = process
        self.library = f"{GLOO} {process.torch_version}"

    def barrier(self) -> None:
        """A dissemination barrier."""
        self._barrier(None)

    def idle_barrier(self) -> None:
        """A barrier that sleeps between two polls."""
        self._barrier(idle())

    def _barrier(self, backoff: Backoff | None) -> None:
        distance = 1
        while distance < self.size:
            self._send(memoryview(b""), (self.rank + distance) % self.size, _BARRIER_TAG)
            self._mailbox.wait(self._receive(None, (self.rank - distance) % self.size, _BARRIER_TAG), backoff)
            distance *= 2

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """By messages, as over MPI."""
        return ObjectGather(self.rank, self.size, self._send_object, self._receive_object).gather(value, root)

    def _send_object(self, message: bytes, dest: int) -> Request:
        return self.isend(np.frombuffer(message, np.uint8), dest, _GATHER_TAG)

    def _receive_object(self, source: int) -> memoryview:
        receive = self._receive(None, source, _GATHER_TAG)
        self._mailbox.wait(receive)
        return receive.message

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """Uses mapped files, as over MPI."""
        return shared_segments(self, num_bytes, purpose)

    def window(self, num_bytes: int) -> SharedWindow:
        """Uses shared memory. Raises EnvironmentProblem on several nodes."""
        if (num_nodes := len({self._process.nodes[member] for member in self._members})) > 1:
            problem = EnvironmentProblem(
                f"hogwild on {num_nodes} nodes needs the one-sided communication of MPI, but messages are sent by "
                f"{self.library}: use one node, another strategy, or mpi4py with mpirun or srun --mpi=pmix"
            )
            problem.is_everywhere = True
            raise problem
        return SharedWindow(self, num_bytes)

    def split(self, color: int, key: int = 0) -> GlooCommunicator:
        """Rank 0 draws the label. All colours can share it, because they have no rank in common."""
        gathered = self.gather_objects((color, key, 0 if self.rank else secrets.randbits(63)))
        colors, keys, labels = zip(*gathered, strict=True)
        chosen = sorted((rank for rank in range(self.size) if colors[rank] == color), key=keys.__getitem__)
        return GlooCommunicator(self._process, [self._members[rank] for rank in chosen], labels[0])

    def create_group(self, ranks: Sequence[int]) -> GlooCommunicator:
        """The ranks agree on a new label, by messages under one that follows from their numbers."""
        members = [self._member(rank) for rank in ranks]
        return GlooCommunicator(self._process, members, hash((self._label, *members))).split(0)

    def split_by_node(self) -> GlooCommunicator:
        """The ranks with the same host name and kernel."""
        nodes = self._process.nodes
        return self.split(nodes.index(nodes[self._members[self.rank]]))

    def abort(self, code: int) -> NoReturn:
        """Tells all other ranks to end, and ends."""
        self._process.exits.abort(code)

    def close(self) -> None:
        """A group has no resources of its own."""
