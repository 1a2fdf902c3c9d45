"""Roles and shards of a parameter server: which ranks are servers or workers, and which weights each server holds.

The setting `keys` decides which elements of a bucket are on which server:

    range   0000000011111111    one contiguous part for each server
    hash    0110100110010110    blocks, each given to a server by a hash of its number

A contiguous part can be sent without copying. Hashed blocks distribute frequently updated weights over all servers, and
a block keeps its number if the model grows at its end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from math import prod
from typing import Any

from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.portable import empty, zeros
from hpctrain.collectives.group import Group
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.layout.blocks import blocks, merged
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.trainable import Bucket, Places
from hpctrain.strategies.node_sums import NodeSums

BLOCK = 4096
"""Number of elements of a block that is hashed."""

Pieces = Sequence[slice]
"""Parts of a bucket that belong to one server, in ascending order, none of them empty."""


def by_range(length: int, num_servers: int, bucket: int) -> list[Pieces]:
    """The part of each server of a bucket with `length` elements."""
    return [[cut] if cut.stop > cut.start else [] for cut in blocks(length, num_servers)]


def by_hash(length: int, num_servers: int, bucket: int) -> list[Pieces]:
    """The pieces of each server: blocks, assigned by a hash of their number and that of the bucket."""
    pieces: list[list[slice]] = [[] for _ in range(num_servers)]
    for number, start in enumerate(range(0, length, BLOCK)):
        word = blake2b(f"{bucket}/{number}".encode(), digest_size=8).digest()
        pieces[int.from_bytes(word, "little") % num_servers].append(slice(start, min(start + BLOCK, length)))
    return [*map(merged, pieces)]


CUTS: Mapping[str, Callable[[int, int, int], list[Pieces]]] = {"range": by_range, "hash": by_hash}
"""Functions for the values of the setting `parallel.keys`."""


def num_elements(pieces: Pieces) -> int:
    """How many there are in all pieces."""
    return sum(piece.stop - piece.start for piece in pieces)


def joined(buffer: Any, pieces: Pieces) -> Any:
    """These pieces of a 1-D buffer, concatenated: a view if there is one piece, otherwise a copy."""
    found = [buffer[piece] for piece in pieces] or [buffer[:0]]
    return namespace_of(buffer).concatenate(found) if len(found) > 1 else found[0]


def scatter(values: Any, buffer: Any, pieces: Pieces) -> None:
    """Write into these pieces of a 1-D buffer what `joined` gave."""
    start = 0
    for piece in pieces:
        stop = start + piece.stop - piece.start
        buffer[piece] = values[start:stop]
        start = stop


def within(pieces: Pieces, start: int, stop: int) -> list[tuple[int, slice]]:
    """The elements `start` to `stop` that are in these pieces: their position in `joined`, and the elements."""
    found, offset = [], 0
    for piece in pieces:
        first, last = max(piece.start, start), min(piece.stop, stop)
        if first < last:
            found.append((offset + first - piece.start, slice(first, last)))
        offset += piece.stop - piece.start
    return found


def _in_runs(pieces: Pieces, runs: Pieces) -> Pieces:
    """The positions in a buffer of these pieces of `joined(buffer, runs)`."""
    found, start = [], 0
    for run in runs:
        shift, stop = run.start - start, start + run.stop - run.start
        found += [slice(piece.start + shift, piece.stop + shift) for _, piece in within(pieces, start, stop)]
        start = stop
    return found


@dataclass(frozen=True)
class Servers:
    """The roles of the ranks of a group.

    Attributes:
        ranks: the servers, in the order of their parts.
        workers: ranks that compute; a rank may be both.
        keys: how weights are assigned to servers.
    """

    ranks: tuple[int, ...]
    workers: tuple[int, ...]
    keys: str

    @classmethod
    def of(cls, settings: Parallel, size: int) -> Servers:
        """The servers given by the settings: dedicated ones are the last ranks, others are spread evenly over all.

        Raises SettingsError if there are too few ranks.
        """
        number = settings.num_servers
        if settings.dedicated_servers and number >= size:
            raise SettingsError(
                f"parallel.num_servers={number} with dedicated_servers leaves no workers among {size} ranks: use "
                f"{number + 1} ranks or more, or dedicated_servers=false"
            )
        if number > size:
            raise SettingsError(
                f"parallel.num_servers={number} with {size} ranks: each server needs a separate rank, so there can "
                f"be at most {size}"
            )
        if settings.dedicated_servers:
            return cls(tuple(range(size - number, size)), tuple(range(size - number)), settings.keys)
        return cls(tuple(index * size // number for index in range(number)), tuple(range(size)), settings.keys)

    def parts(self, bucket: int, length: int, places: Places = ()) -> list[Pieces]:
        """The part of each server in a bucket with this number of elements.

        Padding between `places` belongs to none, so that a server has the same weights on any device.
        """
        runs = merged(slice(start, start + prod(shape)) for start, shape in places) if places else [slice(0, length)]
        parts = CUTS[self.keys](num_elements(runs), len(self.ranks), bucket)
        return parts if num_elements(runs) == length else [_in_runs(pieces, runs) for pieces in parts]

    def part_of(self, rank: int, bucket: int, length: int, places: Places = ()) -> Pieces:
        """The part of one rank; empty if it is not a server."""
        return self.parts(bucket, length, places)[self.ranks.index(rank)] if rank in self.ranks else []

    @property
    def words(self) -> str:
        """E.g. "2 dedicated servers"."""
        kind = "dedicated " * (not set(self.ranks) & set(self.workers))
        return f"{len(self.ranks)} {kind}server{'s' * (len(self.ranks) != 1)}"


def gather_parts(
    group: Group,
    route: Route,
    servers: Servers,
    bucket: int,
    array: Any,
    places: Places = (),
    nodes: NodeSums | None = None,
) -> None:
    """Copy the part of each server into `array` on all ranks; with `nodes`, it reaches each once. All ranks."""
    with route.buffer(array, places) as buffer:
        parts = dict(zip(servers.ranks, servers.parts(bucket, len(buffer)), strict=True))
        if nodes is None or route.transport:  # NCCL knows the nodes
            with group.traffic.timed():
                _all_gather(route, buffer, [parts.get(rank, []) for rank in range(group.size)])
            return
        of_nodes: list[list[slice]] = [[] for _ in range(group.num_nodes)]
        for rank, pieces in parts.items():
            of_nodes[node := group.topology.nodes[rank]] += pieces
            if node == group.node and (local_rank := group.topology.local_rank(rank)):
                scatter(nodes.node.broadcast(joined(buffer, pieces), local_rank), buffer, pieces)
        if group.local_rank == 0:
            with group.traffic.timed():
                _all_gather(Route(nodes.across.comm), buffer, of_nodes)
        nodes.node.broadcast(buffer)


def _all_gather(route: Route, buffer: Any, of_ranks: Sequence[Pieces]) -> None:
    values = [joined(buffer, pieces) for pieces in of_ranks]
    route.all_gather(values)
    for rank, pieces in enumerate(of_ranks):
        if rank != route.comm.rank:
            scatter(values[rank], buffer, pieces)


@dataclass(eq=False)
class ShardParameter:
    """The part of a parameter on a server: some elements, consecutive in its shard.

    Attributes:
        name, shape: of the parameter.
        bucket, first: its bucket, and its position there.
        start: position of these elements in the server's arrays of that bucket.
        elements: their positions in the flattened parameter.
        value, gradient: 1-D views of those arrays.
    """

    name: str
    shape: tuple[int, ...]
    bucket: int
    first: int
    start: int
    elements: Sequence[slice]
    value: Any
    gradient: Any


class ServerShard:
    """The weights of a server: its pieces of each bucket, concatenated.

    Attributes:
        pieces: of each bucket.
        weights, gradients: of each bucket, buffers of the route with the same length.
    """

    def __init__(self, buckets: Sequence[Bucket], servers: Servers, route: Route) -> None:
        """That of this rank; empty if it is not a server."""
        self._route = route
        self.pieces: list[Pieces] = []
        self.weights: list[Any] = []
        for number, bucket in enumerate(buckets):
            self.pieces.append(servers.part_of(route.comm.rank, number, len(bucket.weights), bucket.places))
            self.weights.append(empty(route.read(bucket.weights[:0]), num_elements(self.pieces[-1])))
        self.gradients = [zeros(weights, len(weights)) for weights in self.weights]

    def parameters(self, buckets: Sequence[Bucket]) -> Iterator[ShardParameter]:
        """The parameters of which the server has some elements."""
        for number, (bucket, pieces) in enumerate(zip(buckets, self.pieces, strict=True)):
            for name, (first, shape) in zip(bucket.names, bucket.places, strict=True):
                if found := within(pieces, first, first + prod(shape)):
                    start, elements = found[0][0], [slice(its.start - first, its.stop - first) for _, its in found]
                    own = slice(start, start + num_elements(elements))
                    value, gradient = self.weights[number][own], self.gradients[number][own]
                    yield ShardParameter(name, tuple(shape), number, first, start, elements, value, gradient)

    def copy_weights_from(self, buckets: Sequence[Bucket]) -> None:
        """Copy the weights of the model."""
        for number, pieces in self._numbered():
            self.weights[number][...] = joined(self._route.read(buckets[number].weights), pieces)

    def copy_gradients_from(self, buckets: Sequence[Bucket]) -> None:
        """Copy the gradients from the gradient buffers."""
        for number, pieces in self._numbered():
            self.gradients[number][...] = joined(self._route.read(buckets[number].gradient_buffer), pieces)

    def copy_weights_to(self, buckets: Sequence[Bucket]) -> None:
        """Copy the weights to the model."""
        for number, pieces in self._numbered():
            with self._route.buffer(buckets[number].weights) as buffer:
                scatter(self.weights[number], buffer, pieces)

    def _numbered(self) -> Iterator[tuple[int, Pieces]]:
        """Buckets of which the server has some elements; others need not leave their device."""
        return ((number, pieces) for number, pieces in enumerate(self.pieces) if pieces)
