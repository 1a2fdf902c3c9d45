"""The random generators of the process: those of Python, NumPy and torch, and that of CuPy."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import numpy as np


@dataclass(frozen=True)
class Stateful:
    """Functions that return the state of an object, and that load one into it."""

    get: Callable[[], Any]
    set: Callable[[Any], object]


class SeedWatcher(Protocol):
    """Is told the name of each generator that `seed_generator` seeds."""

    def before_seed(self, name: str) -> None: ...

    def after_seed(self, name: str) -> None: ...


SEED_WATCHERS: list[SeedWatcher] = []
"""Empty outside of a rehearsal."""


def global_generators() -> dict[str, Stateful]:
    """Those of Python, NumPy and torch; that of the current GPU only if it is in use."""
    found = {"python": Stateful(random.getstate, random.setstate)}
    found["numpy"] = Stateful(np.random.get_state, np.random.set_state)
    if torch := sys.modules.get("torch"):
        found["torch"] = Stateful(torch.get_rng_state, torch.set_rng_state)
        if torch.cuda.is_initialized():
            found["cuda"] = Stateful(torch.cuda.get_rng_state, torch.cuda.set_rng_state)
    return found


def generator_state(generator: Any) -> Stateful:
    """For a generator object of Python, NumPy or torch."""
    if hasattr(generator, "bit_generator"):
        bits = generator.bit_generator
        return Stateful(lambda: bits.state, partial(setattr, bits, "state"))
    if hasattr(generator, "getstate"):
        return Stateful(generator.getstate, generator.setstate)
    return Stateful(generator.get_state, generator.set_state)


def seed_generator(name: str, seed: int) -> None:
    """One of `global_generators`."""
    for watcher in SEED_WATCHERS:
        watcher.before_seed(name)
    if name == "python":
        random.seed(seed)
    elif name == "numpy":
        np.random.seed(seed % 2**32)
    elif name == "torch":
        sys.modules["torch"].default_generator.manual_seed(seed)
    else:
        sys.modules["torch"].cuda.manual_seed(seed)
    for watcher in SEED_WATCHERS:
        watcher.after_seed(name)


@contextmanager
def generators_kept() -> Iterator[None]:
    """Context after which the global random generators are as before."""
    with ExitStack() as undo:
        for generator in global_generators().values():
            undo.callback(generator.set, generator.get())
        yield


@contextmanager
def cupy_generator_seeded(seed: int) -> Iterator[None]:
    """Context in which `cupy.random` has a new generator for the current GPU. CuPy cannot copy the state of one."""
    cupy_random = sys.modules["cupy"].random
    earlier = cupy_random.get_random_state()
    cupy_random.set_random_state(cupy_random.RandomState(seed % 2**64))
    try:
        yield
    finally:
        cupy_random.set_random_state(earlier)
