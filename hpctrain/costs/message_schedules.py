"""Message schedules: the source, destination and size of every message of an algorithm, step by step.

A schedule is a sequence of `Step`s; the messages of a step are sent at the same time. Partners are those of
`layout/partners.py`, as in the algorithms, and a test compares each schedule with a traced run. Blocks are assumed to
be even. Equal steps are one `Step` with a number of `times`: a ring of 65,536 ranks is one array, not 131,070.

A message from a rank to itself represents a transfer through the shared memory of its node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from hpctrain.layout.all_reduces import ALL_REDUCE_FACTS, NAMES_BY_MESSAGES
from hpctrain.layout.partners import circulant, hypercube, parent, power_of_two, prefers_ring, steps_to_reach, swing


@dataclass(frozen=True)
class Step:
    """Messages that start together; the next step starts after all of them have arrived.

    Attributes:
        sources, dests: ranks, int64 (messages,).
        num_bytes: bytes of each message, float64 (messages,).
        times: number of repetitions; a fraction if it happens in some training steps only.
    """

    sources: np.ndarray
    dests: np.ndarray
    num_bytes: np.ndarray
    times: float = 1.0

    @classmethod
    def of(cls, sources: np.ndarray, dests: np.ndarray, num_bytes: float, times: float = 1.0) -> Step:
        """A step of messages with equal lengths."""
        return cls(sources, dests, np.full(len(sources), float(num_bytes)), times)


Schedule = Iterator[Step]
Exchange = Callable[[np.ndarray, int], list[tuple[np.ndarray, bool]]]


def shift(size: int, distance: int, num_bytes: float, times: float = 1.0) -> Step:
    """Every rank sends to the one `distance` ahead."""
    ranks = np.arange(size)
    return Step.of(ranks, (ranks + distance) % size, num_bytes, times)


def ring_pass(size: int, num_bytes: float) -> Schedule:
    """Half a ring: the reduce-scatter or the all-gather of blocks with `num_bytes` in total."""
    if size > 1:
        yield shift(size, 1, num_bytes / size, size - 1)


def ring(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/ring.py`."""
    if size > 1:
        yield shift(size, 1, num_bytes / size, 2 * (size - 1))


def by_size_pass(
    size: int, peers: int, stride: int, num_bytes: float, *, gathers: bool, num_buckets: float = 1.0
) -> Schedule:
    """The reduce-scatter or all-gather of `collectives/by_size.py`, among each `peers` ranks that are `stride` apart.

    Each of `num_buckets` chooses by its own size; they travel side by side, so their steps count once.
    """
    ranks = np.arange(size)
    places = ranks // stride % peers
    if prefers_ring(peers, num_bytes / num_buckets):
        steps = [(1, 1, peers - 1)] * (peers > 1)
    elif gathers:
        steps = [(-distance, number, 1) for distance, number in reversed(circulant(peers))]
    else:
        steps = [(distance, number, 1) for distance, number in circulant(peers)]
    for distance, number, times in steps:
        yield Step.of(ranks, ranks + ((places + distance) % peers - places) * stride, num_bytes * number / peers, times)


def sharded(
    size: int,
    num_bytes: float,
    ranks_per_node: int,
    group_size: int,
    num_gathers: int,
    num_buckets: float = 1.0,
    *,
    is_shared: bool = False,
) -> Schedule:
    """`sharding/shard_exchange.py`: gradients are reduced, and weights gathered `num_gathers` times.

    `is_shared`: a node has one copy of the weights, and gathers nothing within.
    """
    near = 1 if group_size % ranks_per_node else ranks_per_node
    levels = (near, 1, num_bytes), (group_size // near, near, num_bytes / near)
    replicas = size // group_size, group_size, num_bytes / group_size
    for level in (*levels, replicas):
        yield from by_size_pass(size, *level, gathers=False, num_buckets=num_buckets)
    for level in (replicas, *levels[is_shared:][::-1] * num_gathers):
        yield from by_size_pass(size, *level, gathers=True, num_buckets=num_buckets)


def pairwise(size: int, num_bytes: float) -> Schedule:
    """`all_to_all.py`, of `num_bytes` that a rank has for all."""
    for distance in range(1, size):
        yield shift(size, distance, num_bytes / size)


def borders(size: int, num_bytes: float) -> Schedule:
    """`collectives/neighbours.py`: each rank sends to the ranks before and after it."""
    ranks = np.arange(size)
    yield Step.of(np.concatenate([ranks[1:], ranks[:-1]]), np.concatenate([ranks[:-1], ranks[1:]]), num_bytes)


def naive(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/naive.py`: rank 0 receives and sends one message after the other."""
    for other in range(1, size):
        yield Step.of(np.array([other]), np.array([0]), num_bytes)
    for other in range(1, size):
        yield Step.of(np.array([0]), np.array([other]), num_bytes)


def recursive_doubling(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/recursive_doubling.py`."""

    def core(core_size: int) -> Schedule:
        ranks = np.arange(core_size)
        for peers in _peers(hypercube, core_size):
            yield Step.of(ranks, peers, num_bytes)

    return _folded(size, num_bytes, core)


def rabenseifner(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/rabenseifner.py`."""
    return _folded(size, num_bytes, lambda core_size: _halving(hypercube, core_size, num_bytes))


def swing_all_reduce(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/swing.py`."""
    return _folded(size, num_bytes, lambda core_size: _halving(swing, core_size, num_bytes))


def tree(size: int, num_bytes: float) -> Schedule:
    """`all_reduce/tree.py`: up in the order of the lowest set bits, and down in reverse order."""
    down = list(binomial(size, num_bytes))
    for step in reversed(down):
        yield Step(step.dests, step.sources, step.num_bytes)
    yield from down


def binomial(size: int, num_bytes: float) -> Schedule:
    """`broadcast/binomial.py`, from rank 0."""
    places = np.arange(1, size)
    parents = parent(places)
    for bit in reversed(range(steps_to_reach(size))):
        is_reached = places - parents == 1 << bit
        yield Step.of(parents[is_reached], places[is_reached], num_bytes)


def hierarchical(
    size: int, num_bytes: float, ranks_per_node: int, *, gathered: bool = False, num_buckets: float = 1.0
) -> Schedule:
    """`all_reduce/hierarchical.py`: through the memory of each node, then `by_size_pass` of nodes for each slice.

    The way through memory is that of `costs.collectives.shared_path`. `gathered`: there is only an all-gather of the
    slices of all nodes.
    """
    ranks = np.arange(size)
    for doubling in range(steps_to_reach(ranks_per_node)):
        yield Step.of(ranks, ranks, num_bytes if doubling == 0 else 0.0)
    num_nodes = size // ranks_per_node
    part = num_bytes * (num_nodes if gathered else 1) / ranks_per_node
    for gathers in (True,) if gathered else (False, True):
        yield from by_size_pass(size, num_nodes, ranks_per_node, part, gathers=gathers, num_buckets=num_buckets)


BY_MESSAGES: Mapping[str, Callable[[int, float], Schedule]] = {
    name: globals()[ALL_REDUCE_FACTS[name].schedule] for name in NAMES_BY_MESSAGES
}
"""All-reduces that do not depend on the placement of ranks, by their names in `layout/all_reduces.py`."""


def all_reduce(algorithm: str, size: int, num_bytes: float, ranks_per_node: int, num_buckets: float = 1.0) -> Schedule:
    """The schedule of an all-reduce: one of `BY_MESSAGES`, "hierarchical", "gathered" or "gathered_by_nodes".

    "gathered" is an all-gather of payloads of `num_bytes`, for compressors whose payloads cannot be summed; with
    "gathered_by_nodes" each node has one payload.
    """
    if algorithm in ("hierarchical", "gathered_by_nodes"):
        return hierarchical(
            size, num_bytes, ranks_per_node, gathered=algorithm != "hierarchical", num_buckets=num_buckets
        )
    if algorithm == "gathered":
        return by_size_pass(size, size, 1, size * num_bytes, gathers=True, num_buckets=num_buckets)
    return BY_MESSAGES[algorithm](size, num_bytes)


def _peers(exchange: Exchange, size: int) -> list[np.ndarray]:
    """`peers[step][rank]` of an exchange of `partners`."""
    return [peers for peers, _ in exchange(np.arange(size), size)]


def _halving(exchange: Exchange, size: int, num_bytes: float) -> Schedule:
    """Halves are sent away, then pieces are passed on with doubling sizes (`all_reduce/halving.py`)."""
    ranks = np.arange(size)
    steps = [*enumerate(_peers(exchange, size))]
    for step, peers in (*steps, *reversed(steps)):
        yield Step.of(ranks, peers, num_bytes / 2 ** (step + 1))


def _folded(size: int, num_bytes: float, core: Callable[[int], Schedule]) -> Schedule:
    """With the ranks beyond a power of two folded into the first ones (`all_reduce/fold.py`)."""
    core_size = power_of_two(size)
    beyond = np.arange(core_size, size)
    if beyond.size:
        yield Step.of(beyond, beyond - core_size, num_bytes)
    yield from core(core_size)
    if beyond.size:
        yield Step.of(beyond - core_size, beyond, num_bytes)
