"""Sign compression: 1 bit for each number, and the mean magnitude of every 1024 numbers.

A number becomes plus or minus the mean magnitude of its block, which is the scale with the smallest squared error; 0
counts as positive. If a number of a block is not finite, the whole block becomes infinite or NaN.

Bytes of a payload: ceil(n / 8) + 4 ceil(n / 1024), 31 times fewer than float32.

Seide et al. 2014, "1-bit stochastic gradient descent"; Bernstein et al. 2018, "signSGD"; with this scale and error
feedback, Karimireddy et al. 2019, "Error feedback fixes SignSGD and other gradient compression schemes", algorithm 1.
"""

from __future__ import annotations

from typing import Any

from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.arrays.portable import as_bytes, astype, reinterpret
from hpctrain.compress.compressor import Compressor, Numbers, Payload
from hpctrain.compress.in_blocks import in_blocks, num_blocks

BLOCK = 1024


class Sign(Compressor):
    """Payload: the scales, float32, then one bit for each number, 1 for negative."""

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """The same for float32 and float64."""
        return 4 * num_blocks(length, BLOCK) + -(-length // 8)

    def encode(self, values: Numbers) -> Payload:
        """Packs the signs."""
        scales = abs(in_blocks(values, BLOCK)).sum(axis=1)
        scales[:-1] /= BLOCK
        scales[-1:] /= len(values) % BLOCK or BLOCK
        return as_bytes(astype(scales, "float32"), _pack_bits(values < 0))

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Adds plus or minus the scales."""
        cut = 4 * num_blocks(len(target), BLOCK)
        weighted = reinterpret(payload[:cut], "float32") * weight
        signs = 1 - 2 * reinterpret(_unpack_bits(payload[cut:])[: len(target)], "int8")
        target += (in_blocks(signs, BLOCK) * weighted[:, None]).reshape(-1)[: len(target)]


def _pack_bits(flags: Any) -> Any:
    xp = namespace_of(flags)
    if package_of(flags) != "torch":
        return xp.packbits(flags)
    return (in_blocks(flags.view(xp.uint8), 8) << _shifts(flags)).sum(1, dtype=xp.uint8)


def _unpack_bits(packed: Any) -> Any:
    if package_of(packed) != "torch":
        return namespace_of(packed).unpackbits(packed)
    return ((packed[:, None] >> _shifts(packed)) & 1).reshape(-1)


def _shifts(tensor: Any) -> Any:
    """The first bit is the highest of its byte, as in NumPy."""
    torch = namespace_of(tensor)
    return 7 - torch.arange(8, dtype=torch.uint8, device=tensor.device)
