"""The few entries that stand for many in a digest of samples.

Stored runs pin the bytes of each digest, so they share only this. A new check takes `checksum` for equal bits, or
`SampleDigest` for equal data on any processor. `digest_of_batch` has too few bits to reveal a sample, and
`describe_data` and `describe_arguments` name a run without reading one.
"""

from __future__ import annotations

from math import prod
from typing import Any

import numpy as np


def spread(length: int, most: int) -> list[int]:
    """Return evenly spaced places, from the first to the last."""
    return [*np.linspace(0, length - 1, min(length, most), dtype=np.int64).tolist()]


def excerpt(array: Any, most: int) -> Any:
    """Return evenly spaced elements of an array or a tensor, in one dimension. No others are read."""
    size = prod(array.shape)
    return array.reshape(-1) if size <= most else array[np.unravel_index(spread(size, most), array.shape)]
