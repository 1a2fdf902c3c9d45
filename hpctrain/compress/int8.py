"""8 bits for each number, with a scale for every 256 numbers.

The scale of a block is its largest magnitude / 127, in float32; numbers are rounded to the nearest multiple of it, so
the error is at most half the scale. If a number of a block is not finite, its scale is not finite either, and the whole
block becomes infinite or NaN.

Bytes of a payload: n + 4 ceil(n / 256).

Dettmers 2016, "8-bit approximations for parallelism in deep learning"; Alistarh et al. 2017, "QSGD".
"""

from __future__ import annotations

from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.portable import as_bytes, astype, reinterpret
from hpctrain.compress.compressor import Compressor, Numbers, Payload
from hpctrain.compress.in_blocks import in_blocks, num_blocks

BLOCK = 256
_STEPS = 127


class Int8(Compressor):
    """Payload: the scales, float32, then one int8 for each number."""

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """The same for float32 and float64."""
        return 4 * num_blocks(length, BLOCK) + length

    def encode(self, values: Numbers) -> Payload:
        """Rounds to multiples of each block's scale."""
        xp, rows = namespace_of(values), in_blocks(values, BLOCK)
        scales = astype(xp.amax(abs(rows), axis=1) / _STEPS, "float32")
        steps = rows / xp.where(scales == 0, 1.0, scales)[:, None]
        xp.round(steps, out=steps)
        xp.clip(steps, -_STEPS, _STEPS, out=steps)  # with a subnormal scale the result may be one step too large
        return as_bytes(scales, astype(steps, "int8").reshape(-1)[: len(values)])

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Multiplies steps by scales, in float32."""
        cut = 4 * num_blocks(len(target), BLOCK)
        weighted, steps = reinterpret(payload[:cut], "float32") * weight, reinterpret(payload[cut:], "int8")
        target += (in_blocks(steps, BLOCK) * weighted[:, None]).reshape(-1)[: len(target)]
