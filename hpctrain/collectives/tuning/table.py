"""`TuningTable`: the times measured with one library in one shape, and the algorithms chosen from them.

A table is scaled to another shape with `expected_seconds`: the alpha-beta model of `costs/collectives.py` for messages.
In addition:
- Through shared memory (`node_shared`): one step for each doubling of the ranks, and all their bytes pass through the
  node's memory.
- On several nodes messages have the cost of messages between nodes, and `hierarchical` costs the path through shared
  memory and the cheapest exchange of a slice between nodes.
- The library's own algorithm is assumed to be as good as the cheapest message-based algorithm here.
Only ratios are used: how a measured time changes with the number of ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.thresholds import Thresholds, best_thresholds
from hpctrain.costs.collectives import ALL_REDUCES_BY_MESSAGES, predict, shared_path
from hpctrain.costs.links import Link, Links
from hpctrain.layout.all_reduces import NAMES_BY_MESSAGES


@dataclass(frozen=True)
class TuningTable:
    """The all-reduces of one library in one shape.

    Attributes:
        library: name and version of the library that sends the messages (`Communicator.library`).
        shape: of the measured group.
        measured: place and date, for the user.
        links: latency and bandwidth, fitted to the times.
        sizes: in bytes, ascending.
        seconds: by algorithm, for each size; None if not measured.
        thresholds: the algorithm for each size.
        processor: its name; "" if unknown.
    """

    library: str
    shape: Shape
    measured: str
    links: Links
    sizes: tuple[int, ...]
    seconds: Mapping[str, tuple[float | None, ...]]
    thresholds: Thresholds
    processor: str = ""

    @property
    def family(self) -> str:
        """The library without its version."""
        return family(self.library)

    def for_shape(self, shape: Shape) -> TuningTable:
        """The table converted to another shape: every time is scaled as predicted by the cost model.

        Nothing changes for the measured shape, if the costs of the links are unknown, and if a size has no time.
        """
        if (shape.num_nodes, shape.ranks_per_node) == (self.shape.num_nodes, self.shape.ranks_per_node):
            return self
        seconds = {
            name: tuple(
                time * self._change(name, num_bytes, shape) if time else None
                for time, num_bytes in zip(times, self.sizes, strict=True)
            )
            for name, times in self.seconds.items()
        }
        # On one node, only algorithms in shared memory compare the arrays of the ranks; messages were not faster.
        comparing = {name: its for name, its in seconds.items() if name not in NAMES_BY_MESSAGES}
        candidates = comparing if shape.num_nodes == 1 and comparing else seconds
        if not candidates or not all(map(any, zip(*candidates.values(), strict=True))):
            return self
        return replace(self, shape=shape, seconds=seconds, thresholds=best_thresholds(self.sizes, candidates))

    def _change(self, name: str, num_bytes: int, shape: Shape) -> float:
        here = expected_seconds(name, self.shape, num_bytes, self.links)
        there = expected_seconds(name, shape, num_bytes, self.links)
        return there / here if here and there else 1.0


def family(library: str) -> str:
    """The name of a library without its version: "Open MPI" for "Open MPI 5.0.11"."""
    return library.rstrip(".0123456789").rstrip()


def expected_seconds(name: str, shape: Shape, num_bytes: float, links: Links) -> float | None:
    """The predicted time of the all-reduce `name`; None if its link was not measured, or it has no closed form."""
    ranks = shape.ranks_per_node
    link = links.messages if shape.num_nodes == 1 else links.between
    if name in ALL_REDUCES_BY_MESSAGES or name == "native":
        names = ALL_REDUCES_BY_MESSAGES if name == "native" else (name,)
        return None if link is None else _cheapest(names, shape.num_nodes * ranks, num_bytes, link)
    if name in NAMES_BY_MESSAGES or links.shared is None:
        return None
    inside = shared_path(ranks, num_bytes).seconds(links.shared.alpha, links.shared.beta)
    if shape.num_nodes == 1:
        return inside
    if link is None:
        return None
    return inside + _cheapest(ALL_REDUCES_BY_MESSAGES, shape.num_nodes, num_bytes / ranks, link)


def _cheapest(names: Sequence[str], size: int, num_bytes: float, link: Link) -> float:
    return min(predict(name, size, num_bytes, link.alpha, link.beta) for name in names)
