"""State: the arrays that define the progress of training, by name, and the parts that each rank holds.

    model/0.weight                 weights, at least float32, and buffers of the model
    optimizer/0.weight/exp_avg     state of an optimizer

Each rank reports which elements of an array it holds. Checkpoints, hashes and `state_dict()` are functions of these
reports, so they do not depend on the strategy.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import Any, Protocol
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import OnHost, on_host
from hpctrain.arrays.memory_order import transposed
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.rank_ranges import ranges, ranks_in
from hpctrain.errors import CheckpointMismatchError, CommunicationError
from hpctrain.layout.parts import Parts, held_shape, num_holders, places
from hpctrain.layout.shards import Shard, Slices, boxes_in_order, whole


@dataclass(frozen=True, eq=False)
class Segment:
    """Consecutive elements of an array on this rank.

    Attributes:
        name: of the array.
        global_shape: of the whole array.
        start: position of the first element in the array, flattened in `order`.
        values: the elements in that order, an array of any library and shape, not copied.
        parts: if ranks of the tensor axis divide the array, this rank's part of each dim; `start` then refers to this
            part. Otherwise empty.
        order: of the dims in memory, the outermost first, such as (0, 2, 3, 1) for channels_last; (): C order.
    """

    name: str
    global_shape: tuple[int, ...]
    start: int
    values: Any
    parts: Parts = ()
    order: tuple[int, ...] = ()

    @property
    def place(self) -> tuple[str, int, int, Parts, tuple[int, ...]]:
        """Name, first element and number of elements, and their unit."""
        return self.name, self.start, prod(self.values.shape), self.parts, self.order

    def boxes(self) -> Iterator[tuple[Slices, OnHost]]:
        """The same elements as boxes of the whole array, each with its values, in its shape. Copies nothing."""
        for box, values in self._held_boxes(held_shape(self.parts) if self.parts else tuple(self.global_shape)):
            if not self.parts or not prod(values.shape):
                yield box, OnHost(values)
                continue
            for there, here in places(self.parts, box):
                yield there, OnHost(values[*here, ...])

    def _held_boxes(self, shape: tuple[int, ...]) -> Iterator[tuple[Slices, Any]]:
        if not prod(shape) or (tuple(self.values.shape) == shape and not self.order):  # with any strides
            yield whole(shape), self.values.reshape(shape)
            return
        flat = self.values.reshape(-1)
        for box, elements, lengths in _flat_boxes(shape, self.order, self.start, flat.shape[0]):
            values = flat[elements].reshape(lengths)
            yield box, transposed(values, np.argsort(self.order).tolist()) if self.order else values

    @property
    def kind(self) -> str:
        """The first part of the name."""
        return self.name.partition("/")[0]


@lru_cache(maxsize=1024)  # training waits while a save lists all arrays, many of which are alike
def _flat_boxes(
    shape: tuple[int, ...], order: tuple[int, ...], start: int, length: int
) -> Sequence[tuple[Slices, slice, tuple[int, ...]]]:
    """The boxes of a segment, each with its place among the segment's elements, and its lengths in `order`."""
    found, offset = [], 0
    for box in boxes_in_order(shape, order, start, start + length):
        lengths = tuple(box[dim].stop - box[dim].start for dim in order or range(len(shape)))
        found.append((box, slice(offset, offset + prod(lengths)), lengths))
        offset += prod(lengths)
    return found


class Described(Protocol):
    """Properties of an array that are known without reading it."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the whole array."""

    @property
    def dtype(self) -> str:
        """E.g. "float32"."""


class StateSource(Protocol):
    """State to continue from, for example a checkpoint: arrays by the names used in this module."""

    @property
    def arrays(self) -> Mapping[str, Described]:
        """All arrays by name."""

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """A new array with the dtype in `arrays`: the part given by `slices`, or the whole array.

        A source may fill and return `out` instead, if that has the same shape and dtype, which saves the caller a copy.
        """


class State(Protocol):
    """The state of a model and its optimizers on one rank. All ranks call each method."""

    def segments(self) -> Iterator[Segment]:
        """The complete training state: "model/..." and "optimizer/...". Copies nothing that is in host memory."""

    def weights(self) -> Iterator[Segment]:
        """Only the parameters, as the model uses them."""

    def load(self, source: StateSource) -> None:
        """Load `source`, from which each rank reads its own part; without "optimizer/..." the optimizer starts without
        state.

        Raises CheckpointError, the same on every rank, if it is of another model or optimizer.
        """


def segments_of(name: str, global_shape: tuple[int, ...], elements: Sequence[slice], values: Any) -> Iterator[Segment]:
    """1-D `values`, of any library, as segments; `elements` are their positions in the flattened array."""
    offset = 0
    for its in elements:
        yield Segment(name, global_shape, its.start, values[offset : offset + its.stop - its.start])
        offset += its.stop - its.start


def read_elements(
    source: StateSource, name: str, elements: Sequence[slice], order: Sequence[int] = (), out: np.ndarray | None = None
) -> np.ndarray:
    """These elements of an array that is flattened in `order` (see `Segment`), concatenated: a new 1-D array.

    The result may be `out` instead: see `StateSource.read`.
    """
    shape = source.arrays[name].shape
    boxes = [box for cut in elements for box in boxes_in_order(shape, order, cut.start, cut.stop)]
    if out is not None and len(boxes) == 1 and not order:
        shaped = out.reshape([cut.stop - cut.start for cut in boxes[0]])
        values = source.read(name, boxes[0], shaped)
        return out if values is shaped else values.reshape(-1)
    parts = [source.read(name, box).transpose(order or range(len(shape))).reshape(-1) for box in boxes]
    if len(parts) == 1:
        return parts[0]
    return np.concatenate(parts) if parts else np.empty(0, source.arrays[name].dtype)


def check_model(source: StateSource, expected: Mapping[str, tuple[tuple[int, ...], Sequence[str]]]) -> None:
    """Raise CheckpointError unless "model/..." matches: for each name its shape and allowed dtypes."""
    found = {name.removeprefix("model/"): its for name, its in source.arrays.items() if name.startswith("model/")}
    problems = [f"the checkpoint lacks {name}" for name in expected if name not in found]
    problems += [
        f"the checkpoint contains {name}, which this job does not have" for name in found if name not in expected
    ]
    problems += [
        f"the checkpoint: {name} is {its.dtype} {list(its.shape)} there, and {expected[name][1][0]} "
        f"{list(expected[name][0])} here"
        for name, its in found.items()
        if name in expected and (its.shape != expected[name][0] or its.dtype not in expected[name][1])
    ]
    if problems:
        raise CheckpointMismatchError("the checkpoint belongs to another model: " + "; ".join(problems[:5]))


def parameters_in(name: str) -> tuple[str, ...]:
    """The possible names of the parameter to which an array belongs, by the name of the array.

    "<parameter>", "model/<parameter>", "optimizer/<parameter>/<kind>" or "optimizer/<parameter>.<kind>".
    """
    its = name.partition("/")[2] or name
    return its, its.rpartition("/")[0], its.rpartition(".")[0]


Owners = Mapping[tuple[str, int], tuple[int, ...]]
"""By a kind of arrays and the number of ranks that divide each, the ranks that hold the same elements as this one."""


def shards(
    comm: Communicator, segments: Iterable[Segment], owners: Owners | None = None
) -> Iterator[tuple[Shard, OnHost]]:
    """The arrays on this rank as boxes, each with values of its shape, and the ranks that hold the same box.

    Nothing is copied. All ranks, unless the `owners` are known.
    """
    segments = [*segments]
    if owners is None:
        owners = find_owners(comm, segments)
    for kind, of_kind in _by_kind(segments).items():
        for segment in of_kind:
            for box, values in segment.boxes():
                yield Shard(segment.name, segment.global_shape, box, owners[kind]), values


def find_owners(comm: Communicator, segments: Iterable[Segment]) -> Owners:
    """Compare which elements the ranks hold. All ranks.

    The first part of a name is its kind. Ranks that hold the same elements of all arrays of a kind must have identical
    values. Divided arrays are separate kinds, because several ranks may hold the same part.
    """
    kinds = _by_kind(segments)
    elements = {kind: _digest(sorted(its.place for its in mine)) for kind, mine in kinds.items()}
    holders: defaultdict[tuple[tuple[str, int], str], list[int]] = defaultdict(list)
    for rank, of_rank in enumerate(comm.gather_objects(elements, root=0)):
        for entry in of_rank.items():
            holders[entry].append(rank)
    common = comm.gather_objects({entry: ranges(ranks) for entry, ranks in holders.items() if len(ranks) > 1})[0]
    return {kind: tuple(sorted(ranks_in(common.get((kind, elements[kind]), str(comm.rank))))) for kind in kinds}


def _by_kind(segments: Iterable[Segment]) -> dict[tuple[str, int], list[Segment]]:
    kinds = defaultdict(list)
    for segment in segments:
        kinds[segment.kind, num_holders(segment.parts)].append(segment)
    return kinds


Place = tuple[Any, ...]
"""The name of an array, and the start of a box in each of its dims."""


def full_state(comm: Communicator, segments: Iterable[Segment]) -> Iterator[tuple[str, np.ndarray]]:
    """All arrays by name with their global shapes, one after the other, on rank 0; nothing on other ranks.

    All ranks, to the end.

    An array may use memory of rank 0's own state.
    """
    return ((name, array) for name, array in arrays_in_turn(comm, segments) if comm.rank == 0)


def arrays_in_turn(comm: Communicator, segments: Iterable[Segment]) -> Iterator[tuple[str, np.ndarray]]:
    """Same as `full_state`, in the order of names; other ranks get an empty array for each."""
    mine = {
        (segment.name, *(cut.start for cut in box)): (segment.global_shape, box, values)
        for segment in segments
        for box, values in segment.boxes()
    }
    described = [(place, shape, box, values.dtype.str) for place, (shape, box, values) in mine.items()]
    kinds: dict[str, tuple[tuple[int, ...], str]] = {}
    holders: dict[str, dict[Place, tuple[int, Slices]]] = {}  # for each array: the rank that sends each box
    masks = []  # for each rank: a bit for each of its boxes, whether it sends it
    for rank, boxes in enumerate(comm.gather_objects(described, root=0)):
        for place, shape, box, dtype in boxes:
            kinds[place[0]] = shape, dtype
            holders.setdefault(place[0], {}).setdefault(place, (rank, box))
        masks.append(sum(1 << bit for bit, (place, *_) in enumerate(boxes) if holders[place[0]][place][0] == rank))
    kinds, masks = comm.gather_objects((kinds, masks))[0]
    sent: defaultdict[str, list[OnHost]] = defaultdict(list)
    for bit, (place, (_, _, values)) in enumerate(mine.items()):
        if masks[comm.rank] >> bit & 1:
            sent[place[0]].append(values)
    for name in sorted(kinds):
        shape, dtype = kinds[name]
        if comm.rank:
            for values in sent[name]:
                comm.send(np.ascontiguousarray(values[...]).reshape(-1), 0)
            yield name, np.empty(0, dtype)
            continue
        array = np.empty(shape, dtype)
        for place, (rank, box) in holders[name].items():
            if rank:
                received = np.empty([cut.stop - cut.start for cut in box], dtype)
                comm.recv(received.reshape(-1), rank)
                array[box] = received
            elif mine[place][2].shape == shape:
                array = mine[place][2][...]
            else:
                array[box] = mine[place][2][...]
        yield name, array


def sha256(
    comm: Communicator, segments: Sequence[Segment], gathered_arrays: Iterable[tuple[str, np.ndarray]] | None = None
) -> str:
    """The hash of all arrays with their names. It does not depend on how ranks share them. All ranks.

    `gathered_arrays`: see `sha256_on_rank_0`; else each part is sent to rank 0.

    Raises CommunicationError, on every rank, if ranks have different values for the same elements.
    """
    gathered = _compare(comm, _by_elements(segments), _sha256_of)
    mine = gathered[comm.rank]
    is_everywhere = len(mine) == 1 and all(other == mine for other in gathered)
    if is_everywhere and not any(segment.order for segment in segments):
        return next(iter(mine.values()))
    return sha256_on_rank_0(comm, gathered_arrays or full_state(comm, segments))


def sha256_on_rank_0(comm: Communicator, arrays: Iterable[tuple[str, np.ndarray]]) -> str:
    """The same hash of whole arrays that rank 0 gets in the order of names. All ranks iterate, and get the result."""
    digest = hashlib.sha256()
    for name, array in arrays:
        _update(digest, name, array.shape, array)
    return comm.gather_objects(digest.hexdigest())[0]


def names_held_first(comm: Communicator, segments: Sequence[Segment], checksum: Callable[[list[Any]], str]) -> set[str]:
    """Compare copies by a checksum of their values; return the names of the segments that no earlier rank has.

    All ranks. Raises CommunicationError as `sha256` does.
    """
    held = _by_elements(segments)
    gathered = _compare(comm, held, lambda alike: checksum([segment.values for segment in alike]))
    earlier = {elements for of_rank in gathered[: comm.rank] for elements in of_rank}
    return {segment.name for elements in held.keys() - earlier for segment in held[elements]}


def _by_elements(segments: Sequence[Segment]) -> dict[str, list[Segment]]:
    """Group the segments that the same number of ranks hold, under a key that is equal for equal elements."""
    held: defaultdict[int, list[Segment]] = defaultdict(list)
    for segment in sorted(segments, key=lambda its: its.place):
        held[num_holders(segment.parts)].append(segment)
    return {_digest([segment.place for segment in alike]): alike for alike in held.values()}


def _compare(
    comm: Communicator, held: Mapping[str, list[Segment]], digest_of: Callable[[list[Segment]], str]
) -> list[dict[str, str]]:
    """Return the digests of each rank, or raise CommunicationError if two differ for the same elements."""
    gathered = comm.gather_objects({elements: digest_of(segments) for elements, segments in held.items()})
    by_elements: defaultdict[str, dict[int, str]] = defaultdict(dict)
    for rank, of_rank in enumerate(gathered):
        for elements, values_digest in of_rank.items():
            by_elements[elements][rank] = values_digest
    for digests in by_elements.values():
        first = min(digests)
        if different := [rank for rank, digest in digests.items() if digest != digests[first]]:
            raise CommunicationError(f"ranks ended with different weights: {different[:10]} differ from rank {first}")
    return gathered


def _sha256_of(segments: Sequence[Segment]) -> str:
    digest = hashlib.sha256()
    for segment in segments:
        _update(digest, segment.name, segment.global_shape, on_host(segment.values))
    return digest.hexdigest()


def _update(digest: hashlib._Hash, name: str, shape: tuple[int, ...], values: np.ndarray) -> None:
    digest.update(f"{name} {values.dtype} {shape}\n".encode())
    digest.update(np.ascontiguousarray(values).reshape(-1).view(np.uint8).data)


def _digest(places: object) -> str:
    return hashlib.blake2b(repr(places).encode(), digest_size=16).hexdigest()


StateArrays = dict[str, np.ndarray]
"""State of a strategy on a rank that later steps depend on: arrays in host memory, of any shape and dtype, by name."""


def load_arrays(own: StateArrays, found: StateArrays, what: str, settings: str) -> None:
    """Copy arrays found in a checkpoint into arrays with the same names, shapes and dtypes.

    `what` they belong to, and the `settings` on which they depend, are used in the error message. Raises
    CheckpointError, with nothing changed, if they do not match.
    """
    shapes, wanted = ({name: (its.dtype, its.shape) for name, its in arrays.items()} for arrays in (found, own))
    if shapes != wanted:
        name = min(name for name in {*shapes, *wanted} if shapes.get(name) != wanted.get(name))
        there, here = (f"{its[name][0]} {its[name][1]}" if name in its else "nothing" for its in (shapes, wanted))
        raise CheckpointMismatchError(
            f"the state of {what} does not match: {name} is {there} in the checkpoint, but {here} in this job; "
            f"use the same {settings}"
        )
    for name, array in own.items():
        array[...] = found[name]


@dataclass(frozen=True)
class ArrayKind:
    """Implements `Described`."""

    shape: tuple[int, ...]
    dtype: str


class GivenState:
    """Implements `StateSource`: arrays in host memory.

    Attributes:
        values: the arrays, by name.
    """

    def __init__(self, values: dict[str, np.ndarray]) -> None:
        self.values = values
        self.arrays: Mapping[str, ArrayKind] = {name: ArrayKind(x.shape, x.dtype.name) for name, x in values.items()}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """Returns a copy."""
        return np.array(self.values[name][slices or ...], order="C")


class WholeState(GivenState):
    """Every rank has all arrays."""

    def __init__(self, group: Group, segments: Iterable[Segment]) -> None:
        """Collect the parts of all ranks of `group`. All ranks."""
        whole = {name: np.array(array, order="C") for name, array in full_state(group.comm, segments)}
        kinds = group.comm.gather_objects({name: (array.shape, array.dtype.name) for name, array in whole.items()})[0]
        super().__init__({name: np.empty(*kind) for name, kind in kinds.items()} if group.rank else whole)
        for array in self.values.values():
            if array.size:
                group.broadcast(array.reshape(-1).view(np.uint8))


def checksum(array: np.ndarray) -> int:
    """Of its bits."""
    return crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
