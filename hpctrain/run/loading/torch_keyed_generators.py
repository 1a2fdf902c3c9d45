"""`KeyedGenerators`: gives each sample random numbers that depend on its key alone, and not on the rank or worker."""

from __future__ import annotations

import ctypes
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.global_generators import global_generators, seed_generator


class KeyedGenerators:
    """Seeds the global generators for each sample. That takes longer than most samples, so only those that are used.

    Attributes:
        has_missed_draws: whether a generator that had no seed was used in the latest `watching`.
    """

    def __init__(self, seed: int, *, uses_all: bool = False) -> None:
        self._seed = seed
        self._generators = {name: one for name, one in global_generators().items() if name != "cuda"}
        self._generators["numpy"] = replace(self._generators["numpy"], get=_NumpyState().get)
        self._before: dict[str, Any] = {}
        self.used: set[str] = {*self._generators} if uses_all else set()
        self.has_missed_draws = False

    def seed(self, *key: int, also: Collection[str] = ()) -> None:
        """Before a sample."""
        for number, name in enumerate(self._generators):
            if name in self.used or name in also:
                seed_generator(name, hash((self._seed, number, *key)) % 2**63)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Context that adds to `used` the generators that have changed in it, and then restores all."""
        self._before = {name: generator.get() for name, generator in self._generators.items()}
        try:
            yield
        finally:
            missed = [name for name in self._generators if name not in self.used and not self._is_as_before(name)]
            self.has_missed_draws = bool(missed)
            self.used.update(missed)
            for name in self.used:
                self._generators[name].set(self._before[name])

    @contextmanager
    def trying_all(self, *key: int) -> Iterator[None]:
        """Inside `watching`, in place of `seed`: context for one call, which finds the generators that it uses.

        That saves reading a batch twice, which would advance the counters and own generators of a data set twice.
        """
        unused = [name for name in self._generators if name not in self.used and self._is_as_before(name)]
        self.seed(*key, also=unused)
        seeded = {name: self._generators[name].get() for name in unused}
        try:
            yield
        finally:
            for name in unused:
                if _is_same(self._generators[name].get(), seeded[name]):
                    self._generators[name].set(self._before[name])
                else:
                    self.used.add(name)

    def _is_as_before(self, name: str) -> bool:
        return _is_same(self._generators[name].get(), self._before[name])


class _NumpyState:
    """NumPy takes 45 microseconds to copy its global state: this asks it only if the generator's memory has changed."""

    _NUM_BYTES = 4 * 625  # of MT19937: its key and its position

    def __init__(self) -> None:
        self._memory = b""
        self._state: Any = None

    def get(self) -> Any:
        bits = np.random.mtrand.get_bit_generator()
        is_known = type(bits) is np.random.MT19937
        memory = ctypes.string_at(bits.ctypes.state_address, self._NUM_BYTES) if is_known else b""
        if not memory or memory != self._memory or self._state[3]:  # a kept normal deviate is stored elsewhere
            self._memory, self._state = memory, np.random.get_state()
        return self._state


def _is_same(state: Any, other: Any) -> bool:
    if state is other:
        return True
    if isinstance(state, torch.Tensor):
        return bool(state.numpy().tobytes() == other.numpy().tobytes())  # faster than torch.equal
    if isinstance(state[1], np.ndarray):
        return bool(state[2:] == other[2:] and np.array_equal(state[1], other[1]))
    return bool(state == other)
