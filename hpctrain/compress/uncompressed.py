"""No compression: the reference for all others."""

from __future__ import annotations

from hpctrain.arrays.portable import as_bytes, reinterpret
from hpctrain.compress.compressor import Collectives, Compressor, Numbers, Payload, Steps


class Uncompressed(Compressor):
    """Payload: the unchanged numbers. The mean is that of an all-reduce, and there is no residual."""

    reducible = True

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """The size of all numbers."""
        return length * itemsize

    def encode(self, values: Numbers) -> Payload:
        """Returns a copy."""
        return as_bytes(values)

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Adds the numbers."""
        target += reinterpret(payload, target.dtype) * weight

    def average(self, owed: Numbers, mean: Numbers, ranks: Collectives) -> Steps:
        """Uses one all-reduce."""
        mean[...] = owed
        owed[...] = 0
        yield from ranks.mean(mean)
