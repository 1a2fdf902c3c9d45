"""All-reduce: combines the arrays of all ranks. The algorithms of `layout/all_reduces.py`, and the choice of one.

With every algorithm, all ranks get bitwise identical results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pkgutil import resolve_name
from typing import Any

import numpy as np

from hpctrain.collectives.agreement import all_reduce_fingerprint, fingerprint
from hpctrain.collectives.all_reduce.native import prepared_native
from hpctrain.collectives.all_reduce.node_shared import (
    prepared_in_pieces,
    prepared_node_shared,
    short_between_nodes,
)
from hpctrain.collectives.all_reduce.rule import thresholds_by_rule
from hpctrain.collectives.calls import AUTOMATIC
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm.communicator import Buffer, PreparedAllReduce
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError
from hpctrain.layout.all_reduces import ALL_REDUCE_FACTS, AllReduceFacts

AllReduce = Callable[[Nodes, Buffer, Op], None]


def _algorithm(facts: AllReduceFacts) -> AllReduce:
    function: Callable[..., None] = resolve_name(f"{__name__}.{facts.function}")
    if facts.by_messages:
        return lambda nodes, buffer, op: function(nodes.comm, buffer, op)
    return function


ALGORITHMS: Mapping[str, AllReduce] = {name: _algorithm(facts) for name, facts in ALL_REDUCE_FACTS.items()}


def applicable(nodes: Nodes) -> tuple[str, ...]:
    """The names of the algorithms that these ranks can use."""
    is_met = {
        "": True,
        "mpi": nodes.comm.native is not None,
        "one_node": nodes.topology.num_nodes == 1,
        "several_nodes": nodes.topology.num_nodes > 1,
    }
    return tuple(name for name, facts in ALL_REDUCE_FACTS.items() if is_met[facts.needs])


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

    Raises CommunicationError for an unknown name, and for an algorithm that these ranks cannot use.
    """
    if algorithm in AUTOMATIC:
        return thresholds.at(num_bytes)
    if algorithm not in ALGORITHMS:
        raise CommunicationError(
            f'unknown all-reduce algorithm "{algorithm}": use one of auto, {", ".join(ALGORITHMS)}'
        )
    needs = ALL_REDUCE_FACTS[algorithm].needs
    if needs == "mpi" and not nodes.comm.native:
        raise CommunicationError(f'"{algorithm}" needs MPI, but messages are sent by {nodes.comm.library}')
    if needs == "one_node" and nodes.topology.num_nodes > 1:
        raise CommunicationError(
            f'"{algorithm}" needs all ranks on one node, but they are on {nodes.topology.num_nodes} nodes: use '
            '"hierarchical"'
        )
    return algorithm
