"""The all-reduce that "auto" takes without a tuning file: a rule on the shape of the group.

    one rank                                     recursive_doubling, which then has nothing to do
    one node                                     node_shared
    one node, many ranks with their own cores    native
    several nodes                                few_steps
    several nodes of one rank, long arrays       ring

A rule, because packaged measurements grow stale whenever an algorithm gets faster, and can only be repeated on the
processors at hand. Scaling them to other numbers of ranks also chose algorithms that were twice as slow as the best.
"""

from __future__ import annotations

from hpctrain.collectives.all_reduce.hierarchical_ring import SHORT_BLOCK_BYTES
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.thresholds import Thresholds

MOST_RANKS_IN_SHARED_MEMORY = 8
"""In `node_shared`, each rank calls NumPy once for each other rank, whereas MPI's steps grow with the logarithm.

Ranks that share cores gain from `node_shared` in any number, because it needs fewer switches between them.
"""


def thresholds_by_rule(shape: Shape, has_native: bool) -> Thresholds:
    """The algorithm for each number of bytes, in a group of this shape. `has_native`: whether MPI connects it."""
    if shape.num_nodes > 1:
        if shape.ranks_per_node > 1:
            return Thresholds((), ("few_steps",))
        # For long arrays `few_steps` is a ring too, but one that copies them through shared memory.
        return Thresholds((SHORT_BLOCK_BYTES * shape.num_nodes,), ("few_steps", "ring"))
    if shape.ranks_per_node == 1:
        return Thresholds((), ("recursive_doubling",))
    if has_native and not shape.crowded and shape.ranks_per_node > MOST_RANKS_IN_SHARED_MEMORY:
        return Thresholds((), ("native",))
    return Thresholds((), ("node_shared",))
