"""Costs of the collectives: the steps and bytes of each algorithm's slowest rank, in closed form.

This is arithmetic: nothing is sent. Steps are the messages of the longest chain in which each starts when the one
before it is complete; a test counts them in real runs (`tests/support/message_trace.py`). `predict` gives the time
of the slowest rank in the alpha-beta model of Hockney ("The communication challenge for MPP", Parallel Computing 20,
1994): a step costs alpha seconds, and each byte that it carries beta; ranks send and receive at the same time, one
message each.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from hpctrain.layout.all_reduces import NAMES_BY_MESSAGES
from hpctrain.layout.partners import power_of_two, steps_to_reach
from hpctrain.layout.segments import SEGMENT_BYTES


@dataclass(frozen=True)
class Path:
    """The critical path of the slowest rank: steps, bytes carried, bytes summed, one after another."""

    steps: int
    bytes_carried: float
    bytes_summed: float = 0.0

    def seconds(self, alpha: float, beta: float, gamma: float = 0.0) -> float:
        """With alpha seconds for each step, beta for each byte sent and gamma for each byte summed."""
        return alpha * self.steps + beta * self.bytes_carried + gamma * self.bytes_summed


def predict(name: str, size: int, num_bytes: float, alpha: float, beta: float, gamma: float = 0.0) -> float:
    """Seconds until the slowest of `size` ranks is done with algorithm `name` on a buffer of `num_bytes`.

    Args:
        name: a key of `MODELS`.
        size: number of ranks.
        num_bytes: the whole buffer; for all_gather and all_to_all all blocks of a rank together.
        alpha: seconds a step.
        beta: seconds a byte sent.
        gamma: seconds a byte summed.
    """
    return MODELS[name](size, num_bytes).seconds(alpha, beta, gamma)


def shared_path(num_ranks: int, num_bytes: float) -> Path:
    """An all-reduce through the memory of one node: a step for each doubling of the ranks, and all their bytes."""
    return Path(steps_to_reach(num_ranks), num_ranks * num_bytes)


def _folded_path(core: Callable[[int, float], Path]) -> Callable[[int, float], Path]:
    def slowest(size: int, num_bytes: float) -> Path:
        inside = core(power_of_two(size), num_bytes)
        folds = size > power_of_two(size)
        return Path(
            inside.steps + 2 * folds,
            inside.bytes_carried + 2 * folds * num_bytes,
            inside.bytes_summed + folds * num_bytes,
        )

    return slowest


def _halving_path(size: int, num_bytes: float) -> Path:
    others = (size - 1) / size
    return Path(2 * steps_to_reach(size), 2 * others * num_bytes, others * num_bytes)


def _chain_path(size: int, num_bytes: float) -> Path:
    """The first segment passes the whole chain; the others follow one after another."""
    first = min(num_bytes, SEGMENT_BYTES)
    return Path(size - 1, (size - 1) * first + (num_bytes - first) * (size > 1))


MODELS: Mapping[str, Callable[[int, float], Path]] = {
    "naive": lambda p, n: Path(2 * (p - 1), 2 * (p - 1) * n, (p - 1) * n),
    "ring": lambda p, n: Path(2 * (p - 1), 2 * (p - 1) / p * n, (p - 1) / p * n),
    "recursive_doubling": _folded_path(
        lambda p, n: Path(steps_to_reach(p), steps_to_reach(p) * n, steps_to_reach(p) * n)
    ),
    "rabenseifner": _folded_path(_halving_path),
    "swing": _folded_path(_halving_path),
    "tree": lambda p, n: Path(2 * steps_to_reach(p), 2 * steps_to_reach(p) * n, steps_to_reach(p) * n),
    "reduce_scatter": lambda p, n: Path(p - 1, (p - 1) / p * n, (p - 1) / p * n),
    "all_gather": lambda p, n: Path(p - 1, (p - 1) / p * n),
    "all_to_all": lambda p, n: Path(p - 1, (p - 1) / p * n),
    "broadcast_binomial": lambda p, n: Path(steps_to_reach(p), steps_to_reach(p) * n),
    "broadcast_chain": _chain_path,
}
"""By the name of an algorithm, the path of the slowest of `p` ranks for `n` bytes, where all blocks are even.

They are the all-reduces that use only messages, and the other collectives.
"""

ALL_REDUCES_BY_MESSAGES = tuple(name for name in NAMES_BY_MESSAGES if name in MODELS)
"""The all-reduces in `MODELS`. The measured times of an algorithm without a closed form are not extrapolated."""
