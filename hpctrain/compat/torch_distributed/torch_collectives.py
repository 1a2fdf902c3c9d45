"""The collectives of `torch.distributed` on flat tensors: by messages, or on one node by `NodeCollectives`."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Protocol

import numpy as np
import torch

from hpctrain.collectives import by_size
from hpctrain.collectives.agreement import DifferentCallsError, MatchedMessages, fingerprint, matched_all_reduce
from hpctrain.collectives.all_gather import all_gather_steps, all_gather_text_steps
from hpctrain.collectives.all_to_all import all_to_all_steps
from hpctrain.collectives.node_collectives import OpenArray, check_sizes
from hpctrain.collectives.reduce_scatter import reduce_scatter_steps
from hpctrain.comm.communicator import Communicator, Request, Steps
from hpctrain.compat.torch_distributed.torch_operands import as_bytes
from hpctrain.compat.torch_distributed.torch_reduction import TorchReduction
from hpctrain.layout.segments import segments

Tensors = Sequence[torch.Tensor]

_NOTHING = np.zeros(1, np.uint8)
_LEAVING = 31  # the last tag of a channel, which no collective has


class TensorCollectives(Protocol):
    """Collectives among some ranks, as steps that all ranks run in the same order.

    Tensors are contiguous, 1-D, on the CPU; for operations without arithmetic, they are bytes. `parts` has one tensor
    for each rank. `words` describe what must be the same on all ranks, including lengths. If something differs, the
    steps raise DifferentCallsError before anything has changed, so they can be repeated.

    Attributes:
        under_way: a number for the collective, which must be the same too.
    """

    under_way: int

    def barrier(self, words: str) -> Steps[None]:
        """Wait for all ranks."""

    def leave(self) -> None:
        """Announce that this rank has sent its last message."""

    def has_left(self, rank: int) -> bool:
        """Whether another rank is known to have called `leave`. Sends nothing."""

    def all_gather_text(self, text: str) -> Steps[list[str]]:
        """The texts of all ranks, in rank order. Only after DifferentCallsError, or after another `all_gather_text`."""

    def all_reduce(self, words: str, tensor: torch.Tensor, reduction: TorchReduction, own: OpenArray) -> Steps[None]:
        """Combine the tensors of all ranks, in place. `own` is the position of this rank's tensor in shared memory."""

    def reduce_scatter(self, words: str, parts: Tensors, out: torch.Tensor, reduction: TorchReduction) -> Steps[None]:
        """Combine the parts that all ranks have for this one into `out`, which may be this rank's own part."""

    def all_gather(self, words: str, parts: Tensors) -> Steps[None]:
        """Fill each part with the data of its rank."""

    def all_to_all(self, words: str, outgoing: Tensors, incoming: Tensors) -> Steps[None]:
        """Fill `incoming[q]` with the array that rank q has for this one in `outgoing`. Lengths are compared."""


class MessageCollectives:
    """Implements `TensorCollectives` for several nodes, with `comm`, which is used for nothing else."""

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
        """Chooses by size, for any memory."""
        yield from self.barrier(words)
        wide = tensor.to(reduction.wide)
        yield from by_size.all_reduce_steps(self._comm, wide.numpy(), reduction)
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


def all_reduce_sparse(collectives: TensorCollectives, rank: int, size: int, tensor: torch.Tensor) -> Steps[None]:
    """Sum COO tensors of one shape and dtype on the CPU over all ranks, in place."""
    own = tensor.data.coalesce()
    words = f"all_reduce (SUM) of sparse {own.dtype} {tuple(own.shape)}, {own.sparse_dim()} of its axes sparse"
    counts = torch.zeros(size, dtype=torch.int64)
    counts[rank] = own._nnz()
    yield from collectives.all_gather(words, [as_bytes(count) for count in torch.split(counts, 1)])
    indices = torch.empty((int(counts.sum()), own.sparse_dim()), dtype=torch.int64)
    values = own.values().new_empty((len(indices), *own.values().shape[1:]))
    for whole, part in ((indices, own.indices().T), (values, own.values())):
        parts = torch.split(whole, counts.tolist())
        parts[rank].copy_(part)
        yield from collectives.all_gather(words, [as_bytes(part.reshape(-1)) for part in parts])
    with torch.no_grad():  # setting `data` would not replace the indices
        tensor.copy_(torch.sparse_coo_tensor(indices.T, values, own.shape, check_invariants=False).coalesce())
