"""The interface of compressors: one array becomes a payload with fewer bytes, and the arrays of all ranks their mean.

    encode        values    ──> payload       its size depends only on the settings and the length
    add           payload   ──> target += the decoded payload
    take          owed      ──> payload       and owed becomes the compression error
    average       owed of all ranks ──> the mean of their decoded payloads, the same bits on all; owed becomes the error

Numbers that are not finite are never hidden: if an input has one, some numbers of the payload and of the mean are not
finite either.

Arrays are those of NumPy, CuPy or torch. A compressor computes where they are, without a wait of the host, and payloads
have the same format everywhere.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from typing import Any, ClassVar, Protocol

from hpctrain.arrays.portable import empty

Steps = Generator[Any, None, None]
"""Yields each transfer that must be complete before it can continue: its caller waits (`comm.communicator.Steps`)."""

Numbers = Any
"""1-D, contiguous, float32 or float64."""
Payload = Any
"""1-D, contiguous, uint8."""


class Collectives(Protocol):
    """The collectives that a compressor uses, as steps.

    Buffers are 1-D and contiguous: float32 or float64 for `mean`, of any number type for the others. All ranks.
    """

    @property
    def rank(self) -> int:
        """This rank."""

    @property
    def size(self) -> int:
        """The number of ranks."""

    def mean(self, array: Any) -> Steps:
        """Replace a 1-D array by its mean over all ranks, the same bits on each."""

    def all_gather(self, parts: Sequence[Any]) -> Steps:
        """Fill `parts[q]` with rank q's own part, for every other rank q; lengths may differ."""

    def all_to_all(self, outgoing: Sequence[Any], incoming: Sequence[Any]) -> Steps:
        """Send `outgoing[q]` to every rank q, and fill `incoming[q]` with the array that rank q has for this one."""

    def exchange(self, sends: Sequence[tuple[Any, int]], receives: Sequence[tuple[Any, int]]) -> Steps:
        """Send and receive these arrays at the same time, each to or from its rank."""


class Compressor(ABC):
    """Base of all compressors.

    Each belongs to one bucket of one rank, and is created with the same settings on all ranks.

    Arrays of `state` may have any shape and dtype.

    Attributes:
        reducible: whether payloads can be summed by an all-reduce, so that `average` needs no more bytes per rank with
            more ranks. All others gather the payloads of all ranks, and each rank adds them in rank order, unless
            that `exceeds_dense`.
        last_step: of the last payload, if decoding depends on it. The host cannot read it from a payload on a device,
            so a rank that decodes there without having encoded must set it to that of the sender.
    """

    reducible: ClassVar[bool] = False
    last_step = 0

    @abstractmethod
    def payload_bytes(self, length: int, itemsize: int) -> int:
        """The bytes of the payload of `length` numbers of `itemsize` bytes."""

    @abstractmethod
    def encode(self, values: Numbers) -> Payload:
        """The payload of an array, uint8. `values` are not changed."""

    @abstractmethod
    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Add `weight` times the decoded payload of any rank to `target`, with length and dtype of the original
        array.
        """

    def take(self, owed: Numbers) -> Payload:
        """The payload of an array; afterwards `owed` is the compression error."""
        payload = self.encode(owed)
        self.add(payload, owed, -1.0)
        return payload

    def average(self, owed: Numbers, mean: Numbers, ranks: Collectives) -> Steps:
        """The steps that fill `mean` with the mean of the compressed `owed` of all ranks; `owed` keeps the errors.

        All ranks.

        Up to rounding, mean + (the new mean of `owed` over ranks) equals the old mean of `owed`.
        """
        if self.exceeds_dense(len(owed), owed.itemsize, ranks.size):
            mean[...] = 0
            self.add(self.take(owed), mean)
            yield from ranks.mean(mean)
            return
        payloads = empty(owed, (ranks.size, self.payload_bytes(len(owed), owed.itemsize)), "uint8")
        payloads[ranks.rank] = self.take(owed)
        yield from ranks.all_gather(list(payloads))
        mean[...] = 0
        for payload in payloads:
            self.add(payload, mean)
        mean /= ranks.size

    def exceeds_dense(self, length: int, itemsize: int, size: int) -> bool:
        """Whether the payloads of `size` ranks are more bytes than an all-reduce, which then sums them decoded."""
        return not self.reducible and size * self.payload_bytes(length, itemsize) > 2 * length * itemsize

    def move_to(self, like: Numbers) -> None:  # noqa: B027 - most have nothing to move
        """Before the first use: keep the state with the library and on the device of `like`."""

    def state(self) -> dict[str, Any]:
        """The arrays that later steps depend on, by name; not copies. To load a state, write into them."""
        return {}
