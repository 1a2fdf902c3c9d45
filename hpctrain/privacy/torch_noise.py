"""Gaussian noise from a secret key, and the sketch by which a repeated gradient is recognised."""

from __future__ import annotations

from functools import lru_cache
from math import pi
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.privacy.keystream import Keystream, derive_key
from hpctrain.privacy.ledger import SKETCH_LENGTH

_BLOCK = 2**14  # of noise; repeated steps of stored runs depend on it
_ROW = 1024


def add_noise(values: torch.Tensor, key: bytes, deviation: float, start: int = 0) -> None:
    """Add the normal numbers of this key, from number `start` on, to 1-D `values`.

    Each comes from 106 random bits, and is added in float64: the gaps between the numbers of a float32 generator would
    reveal what they were added to.
    """
    first, length = start - start % _BLOCK, _BLOCK if values.is_cpu else 256 * _BLOCK
    stream = Keystream(key, first)
    for at in range(first - start, len(values), length):
        words = stream.words(min(length, -((at - len(values)) // _BLOCK) * _BLOCK)).view(np.uint64)
        words >>= np.uint64(11)
        whole = words.view(np.int64).astype(np.float64)
        part: Any = values[max(at, 0) : at + length]
        if values.is_cpu:  # NumPy takes half of torch's time
            part, normal = part.numpy(), _box_muller(whole, deviation, np)
        else:
            normal = _box_muller(to_device(torch.from_numpy(whole), values.device), deviation, torch)
        part += normal[max(-at, 0) :][: len(part)]


def _box_muller(numbers: Any, deviation: float, library: Any) -> Any:
    """Turn blocks of whole numbers below 2**53 into normal ones, in place.

    Sine and cosine follow from the tangent of half the angle, which is faster than either.
    """
    radius, tangent = numbers.reshape(-1, 2, _BLOCK // 2).swapaxes(0, 1)
    radius += 1
    radius *= 2.0**-53
    library.log(radius, out=radius)
    radius *= -2 * deviation**2
    library.sqrt(radius, out=radius)
    tangent *= pi * 2.0**-53
    library.tan(tangent, out=tangent)
    shifted = 2 * radius / (tangent * tangent + 1)  # the radius times (1 + cosine)
    tangent *= shifted
    radius -= shifted
    return numbers


def sketch(values: torch.Tensor) -> np.ndarray:
    """Fixed random projections of 1-D `values`, each about as large as their norm: (SKETCH_LENGTH,) float64."""
    num_rows, rest = divmod(len(values), _ROW)
    of_columns, of_rows = _directions(num_rows, values.dtype, values.device)
    rows = of_columns @ values[: num_rows * _ROW].view(num_rows, _ROW).T
    last = of_columns[:, :rest] @ values[num_rows * _ROW :]
    return ((rows * of_rows).sum(1, dtype=torch.float64) + last).cpu().numpy()


@lru_cache(1)
def _directions(num_rows: int, dtype: torch.dtype, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    numbers = torch.zeros(_ROW + num_rows, SKETCH_LENGTH, dtype=dtype, device=device)
    add_noise(numbers.view(-1), derive_key(b"sketch"), 1.0)
    return numbers[:_ROW].T.contiguous(), numbers[_ROW:].T.sign()
