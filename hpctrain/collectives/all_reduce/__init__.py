"""All-reduce: combines the arrays of all ranks. The table of algorithms, and the choice between them.

With every algorithm, all ranks get bitwise identical results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from hpctrain.collectives.agreement import all_reduce_fingerprint, fingerprint
from hpctrain.collectives.all_reduce.between_nodes import in_few_steps
from hpctrain.collectives.all_reduce.hierarchical_ring import hierarchical_ring
from hpctrain.collectives.all_reduce.naive import naive
from hpctrain.collectives.all_reduce.native import native, prepared_native
from hpctrain.collectives.all_reduce.node_shared import (
    node_shared,
    prepared_in_pieces,
    prepared_node_shared,
    short_between_nodes,
)
from hpctrain.collectives.all_reduce.rabenseifner import rabenseifner
from hpctrain.collectives.all_reduce.recursive_doubling import recursive_doubling
from hpctrain.collectives.all_reduce.ring import ring
from hpctrain.collectives.all_reduce.rule import thresholds_by_rule
from hpctrain.collectives.all_reduce.swing import swing
from hpctrain.collectives.all_reduce.tree import tree
from hpctrain.collectives.calls import AUTOMATIC
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm.communicator import Buffer, Communicator, PreparedAllReduce
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError

AllReduce = Callable[[Nodes, Buffer, Op], None]


def _by_messages(algorithm: Callable[[Communicator, Buffer, Op], None]) -> AllReduce:
    """An algorithm that does not depend on the placement of ranks."""
    return lambda nodes, buffer, op: algorithm(nodes.comm, buffer, op)


ALGORITHMS: Mapping[str, AllReduce] = {
    "native": native,
    "ring": _by_messages(ring),
    "naive": _by_messages(naive),
    "recursive_doubling": _by_messages(recursive_doubling),
    "rabenseifner": _by_messages(rabenseifner),
    "tree": _by_messages(tree),
    "swing": _by_messages(swing),
    "node_shared": node_shared,
    "hierarchical": hierarchical_ring,
    "few_steps": partial(hierarchical_ring, between=in_few_steps),
}


def applicable(nodes: Nodes) -> tuple[str, ...]:
    """The names of the algorithms that these ranks can use."""
    missing = {
        "native": nodes.comm.native is None,
        "node_shared": nodes.topology.num_nodes > 1,
        "few_steps": nodes.topology.num_nodes == 1,  # where it is `hierarchical`
    }
    return tuple(name for name in ALGORITHMS if not missing.get(name))


def agreed_thresholds(nodes: Nodes, tuning: Tuning) -> tuple[Thresholds, ...]:
    """The choice of each of `AUTOMATIC` for these ranks, from the tables of rank 0. All ranks."""
    return nodes.comm.gather_objects(() if nodes.comm.rank else _thresholds(nodes, tuning))[0]


def _thresholds(nodes: Nodes, tuning: Tuning) -> tuple[Thresholds, Thresholds]:
    shape, library = Shape.of(nodes.topology, tuning.crowded), nodes.comm.library
    allowed = applicable(nodes)
    rule = thresholds_by_rule(shape, has_native="native" in allowed)
    auto = tuning.thresholds(library, shape, allowed, otherwise="ring", rule=rule)
    if shape.num_nodes == 1 and shape.ranks_per_node <= 2:
        return auto, auto  # two numbers have the same sum in either order, so all algorithms give the same bits
    stable = tuning.thresholds(library, shape, allowed, otherwise="ring")
    if shape.num_nodes == 1:
        return auto, stable
    # Short arrays are combined while nodes compare their calls, which comes before any other algorithm.
    short = partial(Thresholds((), ("hierarchical",)).then, short_between_nodes(nodes))
    return short(auto), short(stable)


def prepare(name: str, nodes: Nodes, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
    """The algorithm `name`, prepared for buffers of this size and type. All ranks.

    It raises CommunicationError on all ranks if they differ in any of these, or call another collective.
    """
    found, on_one_node = None, nodes.topology.num_nodes == 1
    if name == "native":
        found = prepared_native(nodes, num_bytes, dtype, op)
    elif name == "node_shared":
        found = prepared_node_shared(nodes, num_bytes, dtype, op) or prepared_in_pieces(nodes, num_bytes, dtype, op)
    elif name in ("hierarchical", "few_steps") and not on_one_node:
        found = prepared_node_shared(nodes, num_bytes, dtype, op)
    if found is not None:
        return found
    algorithm, call = ALGORITHMS[name], fingerprint(name, all_reduce_fingerprint(num_bytes, dtype, op))

    def reduce(buffer: Buffer) -> None:
        nodes.group_barrier(call)
        algorithm(nodes, buffer, op)

    return PreparedAllReduce(reduce)


def choose(algorithm: str, num_bytes: int, nodes: Nodes, thresholds: Thresholds) -> str:
    """The name of the algorithm for this number of bytes: for `AUTOMATIC` that of the thresholds, else the given one.

    Raises CommunicationError for an unknown name, for "native" where nothing native exists, and for "node_shared" on
    several nodes.
    """
    if algorithm in AUTOMATIC:
        return thresholds.at(num_bytes)
    if algorithm not in ALGORITHMS:
        raise CommunicationError(
            f'unknown all-reduce algorithm "{algorithm}": use one of auto, {", ".join(ALGORITHMS)}'
        )
    if algorithm == "native" and not nodes.comm.native:
        raise CommunicationError(f'"native" needs MPI, but messages are sent by {nodes.comm.library}')
    if algorithm == "node_shared" and nodes.topology.num_nodes > 1:
        raise CommunicationError(
            f'"node_shared" needs all ranks on one node, but they are on {nodes.topology.num_nodes} nodes: use '
            '"hierarchical"'
        )
    return algorithm
