"""Instructions: what a rank computes and sends in a training step, in the order of its schedule.

A model is cut into chunks, consecutive blocks that are numbered from 0 in the order of the forward pass; a batch is cut
into micro-batches. Without a pipeline there is one chunk, the whole model.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Forward:
    """Compute the outputs of a chunk for a micro-batch; for the last chunk also the loss."""

    chunk: int
    micro_batch: int


@dataclass(frozen=True, slots=True)
class Backward:
    """Compute the gradient of a chunk's inputs, and add the gradient of its weights to the gradients.

    It needs the forward pass of the same chunk and micro-batch.
    """

    chunk: int
    micro_batch: int


@dataclass(frozen=True, slots=True)
class BackwardInput:
    """The first half of `Backward`: the gradient of the inputs, which the chunk before waits for."""

    chunk: int
    micro_batch: int


@dataclass(frozen=True, slots=True)
class BackwardWeight:
    """The second half of `Backward`, after its `BackwardInput`: only the optimizer waits for it."""

    chunk: int
    micro_batch: int


@dataclass(frozen=True, slots=True)
class Reduce:
    """The gradients of a chunk are complete on this rank: sum them over the ranks that hold the same chunk."""

    chunk: int


Pass = Forward | Backward | BackwardInput | BackwardWeight
Compute = Pass | Reduce


@dataclass(frozen=True, slots=True)
class Activation:
    """The output of a chunk for one micro-batch, sent to the next chunk."""

    chunk: int
    micro_batch: int


@dataclass(frozen=True, slots=True)
class Gradient:
    """The gradient of the output of a chunk, returned by the next chunk."""

    chunk: int
    micro_batch: int


Data = Activation | Gradient


@dataclass(frozen=True, slots=True)
class Send:
    """Send `data` to rank `peer` of the pipeline."""

    data: Data
    peer: int


@dataclass(frozen=True, slots=True)
class Receive:
    """Start to receive `data` from rank `peer` of the pipeline; the instruction that needs the data waits for it."""

    data: Data
    peer: int


@dataclass(frozen=True, slots=True)
class Exchange:
    """Send to rank `peer` and receive from it at once, either of which may be None. It waits for that of the peer."""

    peer: int
    sent: Data | None
    received: Data | None


Instruction = Compute | Send | Receive | Exchange
