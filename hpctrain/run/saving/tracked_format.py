"""How tracked objects are stored in a checkpoint.

A distributed model and its optimizers are written in parallel: see `model_state.py`. Any other object is a tree (see
`state_tree.py`) below "tracked/NAME/" if it is the same on all ranks, and else below "tracked-0003/NAME/" for each.
The entry "tracked" of the checkpoint's state says which it is.
"""

from __future__ import annotations

from hashlib import blake2b
from zlib import crc32

import numpy as np

from hpctrain.checkpoint.snapshot import row_pieces
from hpctrain.checkpoint.tensor_file import PIECE_BYTES, GpuValues, is_on_gpu, num_bytes
from hpctrain.run.saving.state_tree import Arrays

FORMAT = 1
LOOP = "hpctrain_loop"
"""The name under which the position of a script is tracked."""
GENERATOR = "generator."  # before the name of a global one; no keyword argument has a dot
FINISHED_LOOPS = "loops.finished"  # by the name of each loop, the states of the objects at its end
METRICS = "metrics."  # before the name of an object, for the torchmetrics metrics in it

_LARGE_BYTES = 2**16  # of an array for which a hash would take most of the time of a snapshot
_COLUMNS = 2039  # a prime, so that the rows of a matrix begin in different columns


def owner_prefix(rank: int, *, is_own: bool) -> str:
    """The first part of the names of an object's arrays."""
    return f"tracked-{rank:04d}" if is_own else "tracked"


def digest_of(arrays: Arrays) -> bytes:
    """A short hash, by which states are compared between ranks and over time. Tensors stay on their GPU."""
    digest = blake2b(digest_size=16)
    on_gpu = []
    for array in arrays.values():
        if is_on_gpu(array) and array.gpu_library == "torch" and num_bytes(array):
            on_gpu.append(array)
            continue
        is_large = num_bytes(array) > _LARGE_BYTES
        for rows in row_pieces(array, PIECE_BYTES):
            content = np.ascontiguousarray(array[rows]).reshape(-1).view(np.uint8)
            digest.update(_checksum(content).to_bytes(4) if is_large else content.data)
    if on_gpu:
        digest.update(repr(_checksums_on_gpu(on_gpu)).encode())
    return digest.digest()


def _checksums_on_gpu(arrays: list[GpuValues]) -> list[int]:
    """The host waits once."""
    import torch

    from hpctrain.torch_support.torch_checksums import device_checksum

    part_bytes = PIECE_BYTES + sum(map(num_bytes, arrays)) // 4096  # the sum takes up to 16 times that of the GPU
    parts = (array.part(rows) for array in arrays for rows in row_pieces(array, part_bytes))
    sums = [device_checksum(part.resolve_conj(), part.device) for part in parts]
    return torch.stack([total.to(sums[0].device) for total in sums]).tolist()


def _checksum(content: np.ndarray) -> int:
    """The CRC of the row and column sums of its words, which is several times faster than that of all bytes."""
    end = len(content) - len(content) % (4 * _COLUMNS)
    words, checksum = content[:end].view(np.uint32).reshape(-1, _COLUMNS), crc32(content[end:].data)
    for axis in (0, 1):
        checksum = crc32(words.sum(axis, np.uint32).data, checksum)
    return checksum
