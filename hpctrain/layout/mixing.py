"""Mixing: the weights with which ranks average with their neighbours in gossip, and how fast the ranks converge.

In each round rank i replaces its value x_i by sum_j w_ij x_j, which is x_i + sum_j w_ij (x_j - x_i) if its weights sum
to 1. If the columns of W sum to 1 too, the mean over ranks is preserved, and the distance from it shrinks (Xiao and
Boyd 2004, "Fast linear iterations for distributed averaging").
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpctrain.layout.gossip_graphs import Graph, PeriodicGraph, RandomMatching, graph_of
from hpctrain.layout.mixing_matrix import Stochastic, read_matrix


@dataclass(frozen=True)
class GossipNeighbours:
    """The communication of one rank in one round.

    Attributes:
        own_weight: w_ii, the weight of its own value.
        sources: (j, w_ij): peers j whose value it receives, each with its weight; in rising order of j.
        destinations: the peers that receive its value, in rising order.
    """

    own_weight: float
    sources: tuple[tuple[int, float], ...]
    destinations: tuple[int, ...]


class Mixing(ABC):
    """The weights of every round, counted from 0. Pure arithmetic: every rank can compute those of any rank."""

    def __init__(self, graph: Graph) -> None:
        self.graph = graph

    @staticmethod
    def of(topology: str, size: int, seed: int = 0) -> Mixing:
        """Metropolis weights on the graph selected by `parallel.topology`; `seed` is for random_matching.

        Raises the same errors as `graph_of`.
        """
        return MetropolisMixing(graph_of(topology, size, seed))

    @staticmethod
    def of_file(path: str | Path, size: int, stochastic: Stochastic) -> Mixing:
        """The weights in a file; raises the same errors as `read_matrix`."""
        return GivenMixing(read_matrix(path, size, stochastic))

    @property
    def size(self) -> int:
        """Number of ranks."""
        return self.graph.size

    @property
    def period(self) -> int:
        """Number of rounds after which the weights repeat; 0: never."""
        return self.graph.period

    @abstractmethod
    def row(self, round: int, rank: int) -> dict[int, float]:
        """Row `rank` of W in a round: by peer, the weights of its sources and its own."""

    def neighbours(self, round: int, rank: int) -> GossipNeighbours:
        """The peers with which `rank` averages in a round. Raises ValueError for an invalid rank."""
        if not 0 <= rank < self.size:
            raise ValueError(f"there is no rank {rank} in a graph of {self.size}")
        row = self.row(round, rank)
        return GossipNeighbours(
            own_weight=row[rank],
            sources=tuple((peer, row[peer]) for peer in self.graph.sources_of(round, rank)),
            destinations=self.graph.destinations_of(round, rank),
        )

    def matrix(self, round: int) -> np.ndarray:
        """W of a round, (size, size) float64: row i has the weights of the sources of rank i."""
        matrix = np.zeros((self.size, self.size))
        for rank in range(self.size):
            row = self.row(round, rank)
            matrix[rank, list(row)] = list(row.values())
        return matrix

    def contraction(self) -> float:
        """The factor by which the consensus distance, sqrt(mean_i |x_i - mean|^2), shrinks in each round,
        asymptotically.

        This is the second eigenvalue of W; if W changes, that of the product over a period, to the power of 1 / period.
        0: ranks agree after a period. For random matchings it is the root of the second eigenvalue of E[W^T W], by
        which the expected square of the distance shrinks (Boyd et al. 2006, "Randomized gossip algorithms"): (n - 2) /
        (2n - 2) for even n, 1/2 for odd n > 1. A single run usually converges faster, because mean logarithms are below
        the mean.
        """
        if isinstance(self.graph, RandomMatching):
            return math.sqrt((self.size > 1) / 2 if self.size % 2 else (self.size - 2) / (2 * self.size - 2))
        product = np.eye(self.size)
        for round in range(self.period):
            product = self.matrix(round) @ product
        return math.pow(second_eigenvalue(product), 1 / self.period)


class MetropolisMixing(Mixing):
    """w_ij = 1 / (1 + max(d_i, d_j)) if i receives from j, and w_ii is the rest to 1; d are degrees.

    Metropolis weights (Xiao, Boyd and Lall 2005, "A scheme for robust distributed sensor fusion based on average
    consensus") are symmetric on an undirected graph, so columns sum to 1 like rows. If all degrees d are the same, the
    weights are 1 / (1 + d): 1 / size on the full graph, and the doubly stochastic weights of their paper on exponential
    graphs, although these are directed.
    """

    def row(self, round: int, rank: int) -> dict[int, float]:
        """Row `rank` of W, by peer."""
        peers = self.graph.sources_of(round, rank)
        weights = {peer: 1 / (1 + max(len(peers), self.graph.degree(round, peer))) for peer in peers}
        return {**weights, rank: 1 - math.fsum(weights.values())}


class GivenMixing(Mixing):
    """The same given matrix W, (size, size) float64, in each round.

    The sources of rank i are the ranks j with w_ij > 0.
    """

    def __init__(self, matrix: np.ndarray) -> None:
        """Only the weights that are not 0 are kept."""
        self._rows = [{peer: float(row[peer]) for peer in np.flatnonzero(row).tolist()} for row in matrix]
        receivers: list[list[int]] = [[] for _ in matrix]
        for rank, row in enumerate(self._rows):
            for peer in row:
                receivers[peer].append(rank)
        super().__init__(PeriodicGraph(len(matrix), ((self._rows.__getitem__, receivers.__getitem__),)))

    def row(self, round: int, rank: int) -> dict[int, float]:
        """Row `rank` of W, by peer."""
        return {rank: 0.0, **self._rows[rank]}


def second_eigenvalue(matrix: np.ndarray) -> float:
    """The largest modulus of an eigenvalue of W - 11^T / n, for W, float64 (n, n), whose rows or columns sum to 1.

    These are the eigenvalues of W, except that one eigenvalue 1 has become 0.
    """
    return float(np.abs(np.linalg.eigvals(matrix - 1 / len(matrix))).max())
