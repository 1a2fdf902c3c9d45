"""The all-reduce algorithms by name. This is the only table of them.

The values of `comm.algorithm`, `collectives.all_reduce.ALGORITHMS` and the prices of `plan` follow from it. Functions
are named as text, because jobs and costs may not import what communicates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class AllReduceFacts:
    """What is known of an algorithm without importing it.

    Attributes:
        function: "file:function" in `collectives/all_reduce/`.
        schedule: the function in `costs/message_schedules.py` that lists its messages, from which it is priced.
        by_messages: whether it only sends messages, wherever the ranks are. Its function then gets a `Communicator`,
            and a test compares its messages with the schedule. Others get `Nodes`, and are priced as "hierarchical".
        needs: without "mpi" or "one_node" it is refused; without "several_nodes" it equals another algorithm.
    """

    function: str
    schedule: str
    by_messages: bool = True
    needs: Literal["", "mpi", "one_node", "several_nodes"] = ""


ALL_REDUCE_FACTS: Mapping[str, AllReduceFacts] = {
    # MPI's own is assumed to be as good as our best one for long arrays.
    "native": AllReduceFacts("native:native", "hierarchical", by_messages=False, needs="mpi"),
    "ring": AllReduceFacts("ring:ring", "ring"),
    "naive": AllReduceFacts("naive:naive", "naive"),
    "recursive_doubling": AllReduceFacts("recursive_doubling:recursive_doubling", "recursive_doubling"),
    "rabenseifner": AllReduceFacts("rabenseifner:rabenseifner", "rabenseifner"),
    "tree": AllReduceFacts("tree:tree", "tree"),
    "swing": AllReduceFacts("swing:swing", "swing_all_reduce"),
    "node_shared": AllReduceFacts("node_shared:node_shared", "hierarchical", by_messages=False, needs="one_node"),
    "hierarchical": AllReduceFacts("hierarchical_ring:hierarchical_ring", "hierarchical", by_messages=False),
    "few_steps": AllReduceFacts(
        "hierarchical_ring:few_steps", "hierarchical", by_messages=False, needs="several_nodes"
    ),
}

NAMES_BY_MESSAGES = tuple(name for name, facts in ALL_REDUCE_FACTS.items() if facts.by_messages)
