"""The measured costs of a model's blocks: kept in the summary of a run, for forecasts of larger worlds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from hpctrain.costs.links import Link, Links
from hpctrain.layout.layer_exchanges import AllToAll, Borders, LayerExchange, Sum
from hpctrain.layout.schedules.cut import BlockCost

_EXCHANGES = {kind.__name__: kind for kind in (Sum, AllToAll, Borders)}


@dataclass(frozen=True)
class TimedModel:
    """The blocks of a model, timed on the nodes of a run.

    Attributes:
        num_samples: of the micro-batch with which they were timed.
        blocks: the cost of each block, or of the part of it on one rank.
        chunk_ends: the cut of the run: the block after each chunk.
        links: between ranks. `between` is None if all were on one node.
        overhead: see `MeshStep`.
    """

    num_samples: int
    blocks: tuple[BlockCost, ...]
    chunk_ends: tuple[int, ...]
    links: Links
    overhead: float

    def to_json(self) -> dict[str, Any]:
        """The input of `from_json`."""
        blocks = [{**asdict(its), "exchanges": [*map(_written, its.exchanges)]} for its in self.blocks]
        return {**asdict(self), "blocks": blocks}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> TimedModel:
        """Raises KeyError, TypeError or ValueError for anything else."""
        blocks = (
            BlockCost(**{**its, "exchanges": tuple(map(_read, its["exchanges"])), "spread": tuple(its["spread"])})
            for its in content["blocks"]
        )
        links = {
            name: Link(**{**its, "spread": tuple(its["spread"])}) if its else None
            for name, its in content["links"].items()
        }
        ends = tuple(content["chunk_ends"])
        return cls(content["num_samples"], tuple(blocks), ends, Links(**links), content["overhead"])


def _written(exchanges: Sequence[LayerExchange]) -> list[tuple[str, str, float]]:
    return [(type(its).__name__, its.axis, its.num_bytes) for its in exchanges]


def _read(exchanges: Sequence[tuple[str, str, float]]) -> tuple[LayerExchange, ...]:
    return tuple(_EXCHANGES[kind](axis, num_bytes) for kind, axis, num_bytes in exchanges)
