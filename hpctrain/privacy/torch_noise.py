"""Gaussian noise from a secret key, and the sketch by which a repeated gradient is recognised."""

from __future__ import annotations

from functools import lru_cache
from math import sqrt

import numpy as np
import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.privacy.keystream import Keystream, derive_key
from hpctrain.privacy.ledger import SKETCH_LENGTH

_ROW = 1024


def add_noise(values: torch.Tensor, key: bytes, deviation: float, start: int = 0) -> None:
    """Add the normal numbers of this key, from number `start` on, to 1-D `values`.

    Each has 53 random bits, and is added in float64: the gaps between the numbers of a float32 generator would reveal
    what they were added to.
    """
    stream = Keystream(key, start)
    for part in values.split(2**15 if values.is_cpu else 2**22):  # type: ignore[no-untyped-call]
        words = stream.words(len(part))
        words >>= 10
        words |= 1  # odd, so that they are symmetric, and never -1 or 1 after the division
        uniform = to_device(torch.from_numpy(words * 2.0**-53), values.device)
        part.add_(uniform.erfinv_(), alpha=sqrt(2) * deviation)


def sketch(values: torch.Tensor) -> np.ndarray:
    """Fixed random projections of 1-D `values`, each about as large as their norm: (SKETCH_LENGTH,) float64."""
    num_rows, rest = divmod(len(values), _ROW)
    of_columns, of_rows = _directions(num_rows, values.dtype, values.device)
    rows = values[: num_rows * _ROW].view(num_rows, _ROW) @ of_columns
    last = values[num_rows * _ROW :] @ of_columns[:rest]
    return ((rows * of_rows).sum(0, dtype=torch.float64) + last).cpu().numpy()


@lru_cache(1)
def _directions(num_rows: int, dtype: torch.dtype, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    numbers = torch.zeros(_ROW + num_rows, SKETCH_LENGTH, dtype=dtype, device=device)
    add_noise(numbers.view(-1), derive_key(b"sketch"), 1.0)
    return numbers[:_ROW], numbers[_ROW:].sign()
