"""Top-k: only the k numbers of largest magnitude are sent, each with its position.

k is a fixed fraction of the numbers, so all payloads have the same length. NaN counts as the largest magnitude. Among
equal magnitudes, each library chooses in its own way.

Bytes of a payload: k (4 + itemsize), k = max(1, round(ratio n)).

Aji and Heafield 2017, "Sparse communication for distributed gradient descent"; Stich et al. 2018, "Sparsified SGD with
memory".
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.arrays.portable import as_bytes, astype, reinterpret
from hpctrain.compress.compressor import Compressor, Numbers, Payload
from hpctrain.errors import SettingsError

_MOST = np.iinfo(np.int32).max


def num_kept(length: int, ratio: float) -> int:
    """Number of sent numbers out of `length`: the fraction `ratio`, and at least one if there are any."""
    return min(length, max(1, round(ratio * length)))


class TopK(Compressor):
    """Payload: k positions, int32 and ascending, then the k numbers."""

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """Raises SettingsError for a bucket that is too long for int32 positions."""
        if length > _MOST:
            raise SettingsError(
                f"top_k sends positions as int32, so a bucket can have at most {_MOST} numbers, but it has "
                f"{length}: use parallel.compression=random_k or powersgd, or smaller parameters"
            )
        return num_kept(length, self._ratio) * (4 + itemsize)

    def encode(self, values: Numbers) -> Payload:
        """Selects by magnitude."""
        places = _largest(abs(values), num_kept(len(values), self._ratio))
        return as_bytes(places, values[places])

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Changes k numbers of the target."""
        cut = 4 * num_kept(len(target), self._ratio)
        target[reinterpret(payload[:cut], "int32")] += reinterpret(payload[cut:], target.dtype) * weight


def _largest(magnitudes: Numbers, number: int) -> Any:
    """The positions of the largest, int32 and ascending."""
    xp, first = namespace_of(magnitudes), len(magnitudes) - number
    if package_of(magnitudes) == "torch":
        return magnitudes.topk(number, sorted=False).indices.int().sort().values
    # CuPy's sort puts NaN last; its partition is only fast for the few smallest.
    order = np.argpartition(magnitudes, first) if xp is np else xp.argsort(magnitudes)
    return xp.sort(astype(order[first:], "int32"))
