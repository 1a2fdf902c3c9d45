"""Tells quickly whether somebody has drawn from a global random generator."""

from __future__ import annotations

import ctypes
from dataclasses import replace
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import Stateful, global_generators
from hpctrain.torch_support.loaded import from_torch


class NumpyState:
    """NumPy takes 45 microseconds to copy its global state: this asks it only if the generator's memory has changed."""

    _NUM_BYTES = 4 * 625  # of MT19937: its key and its position

    def __init__(self) -> None:
        self._memory = b""
        self._state: Any = None

    def get(self) -> Any:
        """The result of `np.random.get_state`, which must not be changed."""
        bits = np.random.mtrand.get_bit_generator()
        is_known = type(bits) is np.random.MT19937
        memory = ctypes.string_at(bits.ctypes.state_address, self._NUM_BYTES) if is_known else b""
        if not memory or memory != self._memory or self._state[3]:  # a kept normal deviate is stored elsewhere
            self._memory, self._state = memory, np.random.get_state()
        return self._state

    def generators(self) -> dict[str, Stateful]:
        """The `global_generators`, with `get` for that of NumPy."""
        generators = global_generators()
        generators["numpy"] = replace(generators["numpy"], get=self.get)
        return generators


def is_same_state(state: Any, other: Any) -> bool:
    """Whether two states of one global generator are equal."""
    if state is other:
        return True
    if isinstance(state, from_torch("Tensor")):
        return bool(state.numpy().tobytes() == other.numpy().tobytes())  # faster than torch.equal
    if isinstance(state, dict) or isinstance(other, dict):  # NumPy's, with another bit generator
        return repr(state) == repr(other)
    if isinstance(state[1], np.ndarray):
        return bool(state[2:] == other[2:] and np.array_equal(state[1], other[1]))
    return bool(state == other)
