"""The bytes that a compressed average should send. Tests compare the counted bytes with them."""

from hpctrain.compress.compressor import Compressor
from hpctrain.compress.random_k import RandomK

_STEP_BYTES = 8  # of a payload of random_k; an average leaves the step out, because all ranks know it


def wire_bytes(compressor: Compressor, length: int, itemsize: int, size: int) -> int:
    """Total number of bytes that `size` ranks send in one `average`, with rings.

    A gathered payload is sent from each rank to all others; a reduced one passes the ring twice.
    """
    payload = compressor.payload_bytes(length, itemsize)
    if isinstance(compressor, RandomK):
        return 2 * (size - 1) * (payload - _STEP_BYTES)
    if compressor.exceeds_dense(length, itemsize, size):
        return 2 * (size - 1) * length * itemsize
    return payload * (size - 1) * (2 if compressor.reducible else size)
