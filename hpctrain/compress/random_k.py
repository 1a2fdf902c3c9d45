"""Random-k: k numbers at random positions, which change in each step. All ranks use the same, so they can be summed.

The positions are a function of (seed, bucket, step). The numbers are sent unscaled, not multiplied by n/k, because
error feedback sends the others later. If any number is not finite, all sent numbers are NaN, because it could otherwise
stay hidden for n/k steps. The host draws the positions, so that they are the same on any device.

Bytes that are summed: k itemsize, k = max(1, round(ratio n)); a separate payload has 8 more, for the step.

Stich et al. 2018, "Sparsified SGD with memory"; Konecny et al. 2016, "Federated learning: strategies for improving
communication efficiency".
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.arrays.keyed_random import generator
from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.portable import as_bytes, on_device_of, reinterpret
from hpctrain.compress.compressor import Collectives, Compressor, Numbers, Payload, Steps
from hpctrain.compress.top_k import num_kept

_STEP_BYTES = 8


class RandomK(Compressor):
    """Payload: the step, int64, then the k numbers. Each `encode` and each `average` is a step."""

    reducible = True

    def __init__(self, ratio: float, seed: int, bucket: int) -> None:
        self._ratio = ratio
        self._seed = seed
        self._bucket = bucket
        self._step = np.zeros(1, np.int64)
        self._drawn: tuple[tuple[int, int], Any] = (0, -1), None  # length and step, and the positions for these

    def places(self, length: int, step: int) -> np.ndarray:
        """(k,) int64, ascending: the positions in a bucket of `length` numbers that are sent in a step."""
        drawn = generator(self._seed, f"random_k/{self._bucket}/{step}").choice(
            length, num_kept(length, self._ratio), replace=False, shuffle=False
        )
        return np.sort(drawn)

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """Contains no positions."""
        return _STEP_BYTES + num_kept(length, self._ratio) * itemsize

    def encode(self, values: Numbers) -> Payload:
        """The numbers at this step's positions."""
        step = on_device_of(values, self._step.copy())
        _, sent = self._draw(values)
        return as_bytes(step, sent)

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Changes k numbers of the target, at the positions of the step given in the payload."""
        step, sent = reinterpret(payload[:_STEP_BYTES], "int64"), reinterpret(payload[_STEP_BYTES:], target.dtype)
        if isinstance(payload, np.ndarray):
            target[self.places(len(target), int(step[0]))] += sent * weight
        else:  # NaN rather than numbers at wrong positions
            checked = namespace_of(sent).where(step == self.last_step, sent, np.nan)
            target[self._last_places(target)] += checked * weight

    def average(self, owed: Numbers, mean: Numbers, ranks: Collectives) -> Steps:
        """Uses one all-reduce of k numbers."""
        places, sent = self._draw(owed)
        owed[places] -= sent
        yield from ranks.mean(sent)
        mean[...] = 0
        mean[places] = sent

    def state(self) -> dict[str, np.ndarray]:
        """The step, int64 (1,)."""
        return {"step": self._step}

    def _draw(self, values: Numbers) -> tuple[Any, Numbers]:
        """The positions of this step and the numbers there; the next call is the next step."""
        self.last_step = int(self._step[0])
        self._step += 1
        xp, places = namespace_of(values), self._last_places(values)
        return places, xp.where(xp.isfinite(values).all(), values[places], np.nan)

    def _last_places(self, bucket: Numbers) -> Any:
        """The positions of `last_step`, on the device of the bucket; drawn once for the payloads of all ranks."""
        key = len(bucket), self.last_step
        if self._drawn[0] != key:
            self._drawn = key, on_device_of(bucket, self.places(*key))
        return self._drawn[1]
