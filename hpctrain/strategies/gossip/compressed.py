"""Compressed gossip (CHOCO-SGD): neighbours exchange compressed changes, and mix the copies that follow from them.

    c_i           the public copy of the weights of rank i: the sum of what it has sent; each neighbour stores one
    q_i           what the compressor makes of x_i - c_i, sent to the neighbours
    c_i += q_i    at rank i and at its neighbours, from the same bytes
    x_i += rate sum_j w_ij (c_j - c_i)

The difference that q does not contain stays in x_i - c_i and is sent later, so nothing is lost. The mean over ranks is
preserved.

Bytes sent per rank and step: `payload_bytes` of the compressor (`compress/`) for each bucket, to each neighbour; before
the first step, once, the weights.
Memory: the weights once for each neighbour and once more.

Koloskova, Stich and Jaggi 2019, "Decentralized stochastic optimization and gossip algorithms with compressed
communication", algorithm 2; x hat there is c here, and gamma is the rate.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpctrain.arrays.packing import Packing
from hpctrain.arrays.portable import copy_of
from hpctrain.collectives.group import Group
from hpctrain.compress.compressor import Compressor
from hpctrain.compress.power_sgd import matrices_in
from hpctrain.job.settings import Parallel
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Bucket, Places
from hpctrain.strategies.averaging import compressor_of
from hpctrain.strategies.gossip.d_psgd import GossipWeights
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood, Received, add_differences


@dataclass(frozen=True)
class PublicCopies:
    """The public copies of the weights of one bucket: the sum of what each rank has sent.

    Attributes:
        compressor: of this rank's changes.
        rate: of mixing.
        copies: by rank, of this rank and each neighbour.
    """

    compressor: Compressor
    rate: float
    copies: dict[int, Any]


class CompressedGossipWeights(GossipWeights):
    """Implements `WeightSync`, for topologies that do not change between rounds."""

    def __init__(
        self, group: Group, neighbourhood: Neighbourhood, topology: str, settings: Parallel, seed: int
    ) -> None:
        """With `compression` and its options from `settings`, the same on all ranks."""
        super().__init__(group, neighbourhood, topology)
        self._settings = settings
        self._seed = seed
        self._public: list[PublicCopies] = []

    def attach(self, buckets: Sequence[Bucket]) -> None:
        """Create the compressors, and allocate the copies."""
        super().attach(buckets)
        self._public = [self._make(number, bucket) for number, bucket in enumerate(buckets)]

    def _make(self, number: int, bucket: Bucket) -> PublicCopies:
        weights = self._route.read(bucket.weights, bucket.places)
        compressor = compressor_of(self._settings, self._seed, number, weights, Packing(bucket.places).places)
        ranks = [self._neighbourhood.rank, *(peer for peer, _ in self._neighbourhood.present.sources)]
        return PublicCopies(
            compressor, mixing_rate(self._settings, bucket.places), {rank: copy_of(weights) for rank in ranks}
        )

    def before_step(self) -> None:
        """Before the first step, neighbours exchange their uncompressed weights."""
        if self._neighbourhood.round[0] == 0:
            with self._group.calls.piece("gossip"):
                for bucket, public in zip(self._buckets, self._public, strict=True):
                    weights = self._route.read(bucket.weights, bucket.places)
                    for peer, _, theirs in self._neighbourhood.exchange(weights):
                        public.copies[peer][...] = theirs
                    public.copies[self._neighbourhood.rank][...] = weights

    def _mix(self, number: int, weights: Any) -> None:
        public = self._public[number]
        own = public.copies[self._neighbourhood.rank]
        payload = public.compressor.encode(weights - own)
        received = self._neighbourhood.exchange(payload)
        public.compressor.add(payload, own)
        for peer, _, theirs in received:
            public.compressor.add(theirs, public.copies[peer])
        add_differences(
            weights, own, [Received(peer, public.rate * its, public.copies[peer]) for peer, its, _ in received]
        )

    def _arrays(self) -> dict[str, Any]:
        """Also includes copies, and the state of compressors."""
        arrays = super()._arrays()
        for number, public in enumerate(self._public):
            arrays |= {f"copy/{number}/{rank}": copy for rank, copy in public.copies.items()}
            arrays |= {f"compressor/{number}/{name}": its for name, its in public.compressor.state().items()}
        return arrays

    def load_state(self, state: StateArrays) -> None:
        """If compression errors are discarded, neighbours exchange their uncompressed weights again."""
        if self._settings.error_feedback == "keep":
            super().load_state(state)


def mixing_rate(settings: Parallel, places: Places) -> float:
    """The mixing rate for a bucket with parameters at these places: about the fraction of a change sent per round.

    Mixing faster than changes are sent overshoots, and ranks diverge. random_k sends a number once in 1 / ratio rounds
    on average, at random intervals. The mean square of its distance shrinks if rate times (1 - an eigenvalue of W) is
    below 2 ratio / (2 - ratio), so half the ratio is safe for any W. top_k sends the largest changes, and supports
    twice that. sign sends 2 / pi of normally distributed values, and supports 0.4. powersgd sends at least rank / (the
    shorter side) of a matrix. Rounding to 8 or 16 bits sends nearly everything.
    """
    ratio, rank = settings.compression_ratio, settings.compression_rank
    match settings.compression:
        case "random_k":
            return ratio / 2
        case "top_k":
            return ratio
        case "sign":
            return 0.4
        case "powersgd":
            sides = [min(matrix.rows, matrix.columns) for matrix in matrices_in(places, rank)]
            return min(1.0, rank / max(sides, default=rank))
        case _:
            return 1.0
