"""An order that reads each chunk once: a function of the chunks' bounds, the batch size, the seed and the epoch.

The chunks are shuffled and put in a row, and the samples are shuffled within each. The row is cut into *lanes*, and
each slot of the global batch takes the next sample of its lane. So a batch mixes many chunks, the rank that has a slot
needs one chunk at a time for it, and no step depends on the ranks or on earlier steps.

    chunks     | 7    | 2    | 5    | 0    | 3    | 6    | 1    | 4    |
    lanes      | 0 -------------> | <-------------- 1 | 2 -----------> |

Every other lane runs backwards: two lanes that share a chunk then need it at the same time.

If memory allows fewer lanes than there are slots, neighbouring slots share a lane. In a small batch, each slot takes
from several lanes in turn.

Lanes keep few chunks, which suits evaluations. Training mixes more in `Rounds`, unless `data.chunk_order=lanes`.

Stored runs depend on every constant here.
"""

from __future__ import annotations

from zlib import crc32

import numpy as np

from hpctrain.data.order import Indices, Purpose, keyed_order, permuted_each
from hpctrain.data.rounds import Rounds
from hpctrain.data.rows import hashed

_ENOUGH_LANES = 64
_ROUNDS = 6


class Lanes:
    """Which lane serves each position of an epoch. Position `step * batch_size + k` is sample k of that step's batch.

    Attributes:
        bounds: chunk k has the samples `bounds[k]` to `bounds[k + 1]`; strictly ascending from 0.
        edges: the same for the lanes, in the row of shuffled chunks.
    """

    def __init__(self, bounds: Indices, batch_size: int, most_chunks: int) -> None:
        """`most_chunks`: how many all ranks together may keep in memory."""
        length, num_chunks = int(bounds[-1]), len(bounds) - 1
        self.bounds = bounds
        self._batch_size = batch_size = min(batch_size, length)
        most_lanes = most_chunks if most_chunks < num_chunks else batch_size + _ENOUGH_LANES
        self._width = -(-batch_size // most_lanes)
        self._turns = max(1, min(most_lanes // batch_size, -(-min(_ENOUGH_LANES, num_chunks) // batch_size)))
        self._num_full, last_size = divmod(length, batch_size)

        # A short last batch is spread over the slots, so that ranks find most of its samples in their own chunks.
        self._last_groups = np.arange(last_size) * batch_size // max(last_size, 1) // self._width
        self._widths = np.bincount(np.arange(batch_size) // self._width)
        full_turns = (self._num_full - np.arange(self._turns) + self._turns - 1) // self._turns
        lengths = np.outer(self._widths, full_turns)
        lengths[:, self._num_full % self._turns] += np.bincount(self._last_groups, minlength=len(self._widths))
        self.edges = np.append(0, lengths.cumsum())

    def __len__(self) -> int:
        return len(self.edges) - 1

    @property
    def checksum(self) -> int:
        """Lanes with the same checksum give the same order."""
        return crc32(np.concatenate([self.bounds, [self._batch_size, self._width, self._turns]]).astype("<i8").data)

    def most_for(self, num_slots: int) -> int:
        """An upper bound of the number of lanes that serve so many neighbouring slots."""
        return min((-(-num_slots // self._width) + 1) * self._turns, len(self))

    def at(self, positions: Indices) -> tuple[Indices, Indices]:
        """The lane of each position, and its place in the row of shuffled chunks."""
        steps, slots = np.divmod(positions, self._batch_size)
        groups, within = np.divmod(slots, self._width)
        is_last = steps == self._num_full
        groups[is_last] = self._last_groups[slots[is_last]]
        within[is_last] = slots[is_last] - self._last_groups.searchsorted(groups[is_last])
        lanes = groups * self._turns + steps % self._turns
        taken = steps // self._turns * self._widths[groups] + within
        return lanes, np.where(lanes % 2, self.edges[lanes + 1] - 1 - taken, self.edges[lanes] + taken)


class ChunkOrder:
    """The order of the samples in one epoch. It takes 16 bytes for each chunk, and none for a sample."""

    def __init__(self, lanes: Lanes | Rounds, seed: int, epoch: int) -> None:
        self.lanes = lanes
        self._keys = hashed(np.arange(_ROUNDS) + epoch * _ROUNDS, seed, 2**63).tolist()
        self._chunks = lanes.chunks if isinstance(lanes, Rounds) else _shuffled_chunks(lanes, seed, epoch)
        self._starts = np.concatenate([[0], np.diff(lanes.bounds)[self._chunks].cumsum()])

    def at(self, positions: Indices) -> tuple[Indices, Indices]:
        """The sample at each of these positions of the epoch, and its lane."""
        lanes, places = self.lanes.at(positions)
        numbers = self._starts.searchsorted(places, side="right") - 1
        chunks, offsets = self._chunks[numbers], places - self._starts[numbers]
        first = self.lanes.bounds[chunks]
        return first + permuted_each(offsets, self.lanes.bounds[chunks + 1] - first, chunks, self._keys), lanes


def _shuffled_chunks(lanes: Lanes, seed: int, epoch: int) -> Indices:
    """The row of chunks, such that those in use at any time are spread evenly over the data.

    If they were drawn independently, a class of sorted data could be missing for as many steps as a chunk has samples.
    So the data are cut into as many regions as there are lanes. Each round takes a random chunk of each region, and
    deals these to the lanes at random.
    """
    bounds, num_chunks = lanes.bounds, len(lanes.bounds) - 1
    regions = lanes.edges.searchsorted((bounds[:-1] + bounds[1:]) // 2, side="right") - 1
    forwards = np.arange(num_chunks) - regions.searchsorted(regions)
    backwards = regions.searchsorted(regions, side="right") - 1 - np.arange(num_chunks)
    rounds = np.where(regions % 2, backwards, forwards)
    draws = [keyed_order(num_chunks, Purpose.CHUNKS, seed, 2 * epoch + draw)[:] for draw in range(2)]
    chunks = np.lexsort((draws[0], regions))
    chunks[np.argsort(rounds, kind="stable")] = chunks[np.lexsort((draws[1], rounds))]
    return chunks
