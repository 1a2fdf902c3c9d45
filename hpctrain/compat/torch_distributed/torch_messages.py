"""Collectives between ranks on several nodes, by messages."""

from __future__ import annotations

import threading

import numpy as np
import torch

from hpctrain.collectives.agreement import DifferentCallsError, MatchedMessages, fingerprint, matched_all_reduce
from hpctrain.collectives.all_gather import all_gather_steps, all_gather_text_steps
from hpctrain.collectives.all_reduce.ring import ring_steps
from hpctrain.collectives.all_to_all import all_to_all_steps
from hpctrain.collectives.node_collectives import OpenArray, check_sizes
from hpctrain.collectives.reduce_scatter import reduce_scatter_steps
from hpctrain.comm.communicator import Communicator, Request, Steps
from hpctrain.compat.torch_distributed.torch_collectives import Tensors
from hpctrain.compat.torch_distributed.torch_reduction import TorchReduction
from hpctrain.layout.segments import segments

_NOTHING = np.zeros(1, np.uint8)
_LEAVING = 31  # the last tag of a channel, which no collective has


class MessageCollectives:
    """Implements `TensorCollectives` with `comm`, which is used for nothing else."""

    def __init__(self, comm: Communicator) -> None:
        self.under_way = 0
        self._comm = comm
        self._messages = MatchedMessages()
        self._departures: list[Request] = []
        self._arrivals: dict[int, Request] = {}  # by rank: the message that it has left
        self._lock = threading.Lock()  # protects these

    def barrier(self, words: str) -> Steps[None]:
        """Compares the calls by recursive doubling."""
        call = fingerprint(words, self.under_way)
        if not (yield from matched_all_reduce(self._comm, call, messages=self._messages)):
            raise DifferentCallsError(words)

    def leave(self) -> None:
        """Sends a message to each rank, whether it waits for it or not."""
        if not self._departures:
            self._departures = [self._comm.isend(_NOTHING, rank, _LEAVING) for rank in range(self._comm.size)]

    def has_left(self, rank: int) -> bool:
        """Whether that rank has sent this message."""
        with self._lock:
            if rank not in self._arrivals:
                self._arrivals[rank] = self._comm.irecv(np.empty_like(_NOTHING), rank, _LEAVING)
            return self._arrivals[rank].test()

    def all_gather_text(self, text: str) -> Steps[list[str]]:
        """Uses a ring, after exchanging lengths."""
        return all_gather_text_steps(self._comm, text)

    def all_reduce(self, words: str, tensor: torch.Tensor, reduction: TorchReduction, own: OpenArray) -> Steps[None]:
        """Uses a ring, for any memory."""
        yield from self.barrier(words)
        wide = tensor.to(reduction.wide)
        yield from ring_steps(self._comm, wide.numpy(), reduction)
        if wide is not tensor:
            tensor.copy_(wide)

    def reduce_scatter(self, words: str, parts: Tensors, out: torch.Tensor, reduction: TorchReduction) -> Steps[None]:
        """Uses a ring, on a copy."""
        yield from self.barrier(words)
        wide = [part.to(reduction.wide, copy=True).numpy() for part in parts]
        yield from reduce_scatter_steps(self._comm, [segments(part) for part in wide], reduction)
        out.copy_(torch.from_numpy(wide[self._comm.rank]))

    def all_gather(self, words: str, parts: Tensors) -> Steps[None]:
        """Uses a ring."""
        yield from self.barrier(words)
        yield from all_gather_steps(self._comm, [segments(part.numpy()) for part in parts])

    def all_to_all(self, words: str, outgoing: Tensors, incoming: Tensors) -> Steps[None]:
        """Uses pairwise exchanges."""
        yield from self.barrier(words)
        sizes = np.zeros((self._comm.size, 2, self._comm.size), np.int64)
        sizes[self._comm.rank] = [[len(part) for part in parts] for parts in (outgoing, incoming)]
        yield from all_gather_steps(self._comm, [[row] for row in sizes.reshape(self._comm.size, -1)])
        check_sizes(sizes)
        yield from all_to_all_steps(
            self._comm, [part.numpy() for part in outgoing], [part.numpy() for part in incoming]
        )
