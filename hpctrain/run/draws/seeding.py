"""`RunSeeding`: seeds the global generators that a script has not seeded, and notices if it does so later.

No library says whether its generator was seeded, so this is read from the states. NumPy and Python both use the
Mersenne Twister, whose state is 624 words. In doubt, their generators count as the script's, and are left alone.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import global_generators, seed_generator

OF_TORCH = ("torch", "cuda")

_SYSTEM_SEEDS = 2**44  # torch begins with a seed of 64 random bits, and people choose smaller ones
_MARK = 0x52554E << 32  # tells our seed from the script's `manual_seed(run.seed)`; the CPU ignores these bits
_FIRST_WORD = 0x80000000  # of a twister that was seeded with an array, until its first draw
_SEARCHED_BLOCKS = 256
_BLOCK = 624 * 100


class RunSeeding:
    """No method communicates."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._unseeded: dict[str, Any] = {}  # the states that were replaced
        self._last_seen: dict[str, Any] = {}  # of the generators that are the run's: the state, or torch's seed
        for name in ("python", "numpy"):
            state = global_generators()[name].get()
            if _is_from_system(state):
                self._unseeded[name] = state
                seed_generator(name, derived_seed(seed, name))
        self.adopt(self._unseeded)
        self._has_seen_torch = False
        self.seed_torch()

    def seed_torch(self) -> None:
        """Call it again later, because a script may import torch inside its run."""
        present = torch_seed()
        if self._has_seen_torch or present is None:
            return
        self._has_seen_torch = True
        if present >= _SYSTEM_SEEDS:
            sys.modules["torch"].manual_seed(_MARK + self._seed)
            self._last_seen["torch"] = torch_seed()

    @property
    def names(self) -> list[str]:
        """The generators that were the run's at the last `look`."""
        names = [*self._last_seen]
        return [*names, "cuda"] if "torch" in names else names

    def look(self) -> None:
        """Give up the generators that the script has seeded since the last call of this or of `adopt`."""
        self.seed_torch()
        before = self._last_seen
        self.adopt(before)
        for name, present in [*self._last_seen.items()]:
            is_ours = present == before[name] if name == "torch" else _follows(before[name], present)
            if not is_ours:
                del self._last_seen[name]

    def adopt(self, names: Iterable[str]) -> None:
        """From their present states on, exactly these generators are the run's."""
        generators = global_generators()
        self._last_seen = {name: generators[name].get() for name in names if name not in OF_TORCH}
        if "torch" in names:
            self._last_seen["torch"] = torch_seed()

    def close(self) -> None:
        """Let the next run of this process find the generators unseeded. It knows torch's by the large seed."""
        self.look()
        for name in self._unseeded.keys() & self._last_seen.keys():
            global_generators()[name].set(self._unseeded[name])


def torch_seed() -> int | None:
    """The last seed of torch's generator on the CPU; None if torch is not imported."""
    torch = sys.modules.get("torch")
    return torch.initial_seed() if torch else None


def derived_seed(*key: object) -> int:
    """A number of 63 bits that is the same in every process."""
    return int.from_bytes(blake2b(repr(key).encode(), digest_size=8).digest(), "little") >> 1


def state_checksum(state: Any) -> int:
    """A number that stands for the state of a global generator."""
    if isinstance(state, dict):  # NumPy's, with another bit generator
        return derived_seed(state)
    if isinstance(state, tuple):
        return derived_seed(blake2b(np.array(state[1], np.uint32).data).digest(), state[2:])
    return derived_seed(blake2b(state.numpy().data).digest())


def _words(state: Any) -> np.ndarray:
    if isinstance(state, dict):
        return np.zeros(624, np.uint32)
    return np.array(state[1][:624], np.uint32)


def _is_from_system(state: Any) -> bool:
    """Whether a twister has been filled with entropy, and has not been used.

    Seeding with an array mixes it into fixed words in two rounds (`init_by_array` of MT19937), which this undoes. The
    seed of a script is short, so that it comes out many times over.
    """
    words = _words(state)
    if words[0] != _FIRST_WORD or np.array_equal(words, _words(np.random.RandomState(_FIRST_WORD).get_state())):
        return False

    def mixed(values: np.ndarray, factor: int) -> np.ndarray:
        previous = np.roll(values, 1)
        return np.asarray((previous ^ (previous >> 30)) * np.uint32(factor))

    fixed = _words(np.random.RandomState(19650218).get_state())
    after_first_round = (words + np.arange(624, dtype=np.uint32)) ^ mixed(words, 1566083941)
    seed_words = after_first_round - (fixed ^ mixed(after_first_round, 1664525))
    return len({*seed_words.tolist()}) > 600


def _follows(earlier: Any, later: Any) -> bool:
    """Whether a twister comes from one state to the other by drawing, at most 16 million words."""
    if np.array_equal(_words(earlier), _words(later)):
        return True
    wanted = _twister(later).random_raw(2)
    twister = _twister(earlier)
    for _ in range(_SEARCHED_BLOCKS):
        beginnings = twister.random_raw(_BLOCK).reshape(-1, 624)[:, :2]
        if (beginnings == wanted).all(1).any():
            return True
    return False


def _twister(state: Any) -> np.random.MT19937:
    twister = np.random.MT19937(0)
    twister.state = {"bit_generator": "MT19937", "state": {"key": _words(state), "pos": 0}}
    return twister
