"""The interface of the collectives of `torch.distributed`, independent of how numbers are sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch

from hpctrain.collectives.node_collectives import OpenArray
from hpctrain.comm.communicator import Steps
from hpctrain.compat.torch_distributed.torch_reduction import TorchReduction

Tensors = Sequence[torch.Tensor]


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
