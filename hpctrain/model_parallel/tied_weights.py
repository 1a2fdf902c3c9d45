"""Tied weights: weights used by blocks on several stages, such as an embedding that is also the output layer.

    stage 0   embedding   gradient + gradient  ── step ──  weights
                                     ↑                        ↓
    stage 3   head                gradient                 weights

Each stage has a copy, under the name in the whole model. The first stage that has it updates it, with the sum of all
gradients. The others would get slightly different results, because the rounding of an optimizer may depend on the
position in an array; so their result is overwritten.

Bytes sent per rank and step: its updated part of these weights, once for each other stage that has them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager
from itertools import chain, starmap
from math import prod
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import bits_of, host_buffer, library_of, on_host
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import wait_for
from hpctrain.errors import ModelError
from hpctrain.parallel.trainable import Notes, Trainable


class UpdatedElements(NamedTuple):
    """Elements `start` to `stop` of a parameter that this rank updates, from `first` on in its part of a bucket."""

    bucket: int
    first: int
    start: int
    stop: int

    def of(self, owned: Any) -> Any:
        """These elements in the owned part of the bucket."""
        return owned[self.first : self.first + self.stop - self.start]


class TiedPart(NamedTuple):
    """Elements `start` to `stop` of a parameter, sent by rank `source` of the world."""

    name: str
    source: int
    start: int
    stop: int


class TiedTransfers(NamedTuple):
    """The parts that this rank receives, and those that it sends, with their destinations."""

    takes: Sequence[TiedPart]
    gives: Sequence[tuple[int, TiedPart]]


class TiedWeights:
    """The weights that stages of one model share, as seen by one rank.

    Attributes:
        names: of all of them, on any stages; the same on all ranks.
        counted_elsewhere: names of parameters that an earlier stage has too; norms and sums include them there.
        buckets: numbers of those in which this rank updates tied weights.
    """

    def __init__(self, world: Group, axes: Mapping[str, Group], names: Sequence[str], trainable: Trainable) -> None:
        """`names`: of all parameters on this rank. All ranks."""
        self._world, self._pipeline, self._trainable = world, axes["pipeline"], trainable
        of_stages = self._pipeline.comm.gather_objects([*names])
        self.counted_elsewhere = set(names) & set(chain(*of_stages[: self._pipeline.rank]))
        self.names = [name for name, number in Counter(chain(*of_stages)).items() if number > 1]
        self._sharing = [
            stage
            for stage, of_stage in enumerate(of_stages)
            if stage != self._pipeline.rank and not set(names).isdisjoint(of_stage)
        ]
        self._updated = dict(_updated(trainable))
        self._places = {name: place for name, place in self._updated.items() if name in self.names}
        self.buckets = {place.bucket for place in self._places.values()}
        self._gradients = self._weights = TiedTransfers((), ())
        self._transport: DeviceTransport | None = None
        if self.names:
            like = [*trainable.owned_weights(), *trainable.untrained()][:1]
            if all(world.comm.gather_objects(any(map(world.may_transport, like)))):
                self._transport = world.transport(like[0])
            takes = [*self._find_parts(axes["data"], axes["tensor"])]
            asked = world.comm.gather_objects(takes)
            gives = [(rank, part) for rank, its in enumerate(asked) for part in its if part.source == world.rank]
            self._gradients = TiedTransfers(
                [part for part in takes if part.name not in self.counted_elsewhere],
                [(rank, part) for rank, part in gives if part.name in self.counted_elsewhere],
            )
            self._weights = TiedTransfers(
                [part for part in takes if part.name in self.counted_elsewhere],
                [(rank, part) for rank, part in gives if part.name not in self.counted_elsewhere],
            )

    def check(self, *, has_replicas: bool) -> None:
        """Raise ModelError if stages cannot train them. All ranks.

        `has_replicas`: each replica has its own weights.
        """
        if self.names and has_replicas:
            raise ModelError(
                f'stages of the pipeline share the weights "{self.names[0]}", but with this strategy each replica '
                "would have different ones: use parallel.strategy=all_reduce"
            )
        if name := self.differing():
            raise ModelError(
                f'stages of the pipeline share the weights "{name}", but start with different values: initialise '
                "them with torch's random numbers, or with a fixed seed, so that all ranks create the same model"
            )

    def _find_parts(self, data: Group, tensor: Group) -> Iterator[TiedPart]:
        """Find what to transfer: gradients to the stage that updates a weight, and updated weights to the other stages.

        Replicas may divide a parameter differently on each stage. If several ranks of a stage have the same part, it
        comes from the next one on the data axis. Ranks on the tensor axis may each have a part of it.
        """
        stage = self._pipeline.rank
        everybody = self._world.comm.gather_objects((tensor.rank, stage, data.rank, self._places))
        of_rank = [(rank, its[1:]) for rank, its in enumerate(everybody) if its[0] == tensor.rank]
        held = sorted(of_rank, key=lambda its: (its[1][1] - data.rank) % data.size)
        for name, mine in self._places.items():
            stages = sorted({other for _, (other, _, places) in held if name in places})
            for its in stages[:1] if name in self.counted_elsewhere else stages[1:]:
                there = [(rank, places[name]) for rank, (other, _, places) in held if other == its and name in places]
                start = mine.start
                while start < mine.stop:
                    rank, place = next((rank, place) for rank, place in there if place.start <= start < place.stop)
                    stop = min(mine.stop, place.stop)
                    yield TiedPart(name, rank, start, stop)
                    start = stop

    def add_up(self, gradients: Mapping[int, Any]) -> None:
        """Replace the gradients with which this stage updates tied weights by their sum over stages, in place.

        All ranks.

        `gradients`: by the numbers of `buckets`, this rank's part of them: 1-D.
        """
        with self._world.calls.piece("sum of gradients that stages share"), self._sendable(gradients) as mine:
            parts = [self._cut(mine, part) for part in self._gradients.takes]
            found = [library_of(part).empty(part, len(part)) for part in parts]
            self._run(self._gradients, mine, found)
            for part, array in zip(parts, found, strict=True):
                part += array

    def copy_updated(self) -> None:
        """Copy updated tied weights to the other stages. All ranks."""
        owned = self._trainable.owned_weights()
        weights = {number: owned[number] for number in self.buckets}
        with self._world.calls.piece("copy of weights that stages share"), self._sendable(weights) as mine:
            self._run(self._weights, mine, [self._cut(mine, part) for part in self._weights.takes])

    @contextmanager
    def _sendable(self, owned: Mapping[int, Any]) -> Iterator[Mapping[str, Any]]:
        """This rank's parts by the names of parameters; without a transport, in host memory."""
        parts = {name: place.of(owned[place.bucket]) for name, place in self._places.items()}
        with ExitStack() as stack:
            yield parts if self._transport else {name: stack.enter_context(host_buffer(x)) for name, x in parts.items()}

    def _cut(self, mine: Mapping[str, Any], part: TiedPart) -> Any:
        start = self._places[part.name].start
        return mine[part.name][part.start - start : part.stop - start]

    def _run(self, exchange: TiedTransfers, mine: Mapping[str, Any], arrays: Sequence[Any]) -> None:
        """Received parts are written into `arrays`."""
        receives = [(array, part.source) for array, part in zip(arrays, exchange.takes, strict=True)]
        sends = [(self._cut(mine, part), rank) for rank, part in exchange.gives]
        if self._transport:
            self._transport.exchange(sends, receives).wait()
        else:
            wait_for([*starmap(self._world.comm.irecv, receives), *starmap(self._world.comm.isend, sends)])

    def share_marks(self, notes: Notes) -> None:
        """If a parameter has a gradient on one stage, mark it on all that have it. All ranks of the pipeline."""
        marked = {name: index for index, name in enumerate(self._trainable.marked)}
        marks = np.array([notes[marked[name]] if name in marked else 0.0 for name in self.names])
        comm, of_others = self._pipeline.comm, np.empty((len(self._sharing), len(marks)))
        with self._world.calls.piece("marks of weights that stages share"):
            receives = [*map(comm.irecv, of_others, self._sharing)]
            wait_for([*receives, *(comm.isend(marks, stage) for stage in self._sharing)])
        for name, mark in zip(self.names, np.max([marks, *of_others], axis=0), strict=True):
            if name in marked:
                notes[marked[name]] = mark

    def without(self, names: Set[str], gradients: Sequence[Any]) -> Sequence[Any]:
        """The parts of this rank's arrays, one for each bucket, that belong to other parameters than these."""
        if not names:
            return gradients
        return [place.of(gradients[place.bucket]) for name, place in self._updated.items() if name not in names]

    def differing(self) -> str:
        """The name of a parameter whose bits differ between stages; "" if there is none.

        All ranks, while they have all weights.
        """
        here = {name for bucket in self._trainable.buckets for name in bucket.names} & set(self.names)
        sums = {name: crc32(on_host(bits_of(self._trainable.seen_weights(name))).data) for name in here}
        gathered = self._pipeline.comm.gather_objects(sums) if self.names else []
        return next((name for name in self.names if len({its[name] for its in gathered if name in its}) > 1), "")


def _updated(trainable: Trainable) -> Iterator[tuple[str, UpdatedElements]]:
    """The parts that this rank updates, by parameters."""
    for number, (bucket, owned) in enumerate(zip(trainable.buckets, trainable.owned, strict=True)):
        for name, (begin, shape) in zip(bucket.names, bucket.places, strict=True):
            start, stop = max(begin, owned.start), min(begin + prod(shape), owned.stop)
            if start < stop:
                yield name, UpdatedElements(number, start - owned.start, start - begin, stop - begin)
