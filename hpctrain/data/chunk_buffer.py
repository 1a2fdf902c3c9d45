"""Keeps the chunk that each lane of this rank is in; see `hpctrain.data.lanes`."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from hpctrain.data.lanes import Lanes
from hpctrain.data.order import Indices
from hpctrain.data.rounds import Rounds

_NONE = -1


class ChunkBuffer:
    """Reads whole chunks into arrays of a fixed size, from which a batch is gathered at once. For one thread."""

    def __init__(
        self, read: Callable[[Indices], tuple[np.ndarray, ...]], lanes: Lanes | Rounds, num_slots: int
    ) -> None:
        """`read` returns arrays with a row for each of some consecutive samples. This rank has `num_slots` slots."""
        self._read, self._bounds = read, lanes.bounds
        num_chunks = len(self._bounds) - 1
        shape = min(lanes.most_for(num_slots) + 1, num_chunks), int(np.diff(self._bounds).max())
        self._arrays = [np.empty((*shape, *array.shape[1:]), array.dtype) for array in read(self._bounds[:0])]
        self._chunk_in_place = np.full(shape[0], _NONE)
        self._loaded_at = np.zeros(shape[0], np.int64)
        self._place_of_chunk = np.full(num_chunks + 1, _NONE)  # the last is for lanes that have no chunk yet
        self._chunk_of_lane = np.full(len(lanes), num_chunks)
        self._first_lane, self._last_lane = len(lanes), 0  # of this rank: all lanes are as many as the global batch

    def read(self, ids: Indices, lanes: Indices) -> tuple[np.ndarray, ...]:
        """The samples of a batch, which come from these lanes."""
        chunks = self._bounds.searchsorted(ids, side="right") - 1
        places, offsets = self._place_of_chunk[chunks], ids - self._bounds[chunks]
        batch = tuple(array[places.clip(0), offsets] for array in self._arrays)
        self._chunk_of_lane[lanes] = chunks  # of several, the last one stays
        self._first_lane, self._last_lane = lanes.min(initial=self._first_lane), lanes.max(initial=self._last_lane)
        for chunk in dict.fromkeys(chunks[places == _NONE].tolist()):
            place, is_inside = self._load(chunk), chunks == chunk
            for samples, array in zip(batch, self._arrays, strict=True):
                samples[is_inside] = array[place, offsets[is_inside]]
        return batch

    def _load(self, chunk: int) -> int:
        """Read a chunk into the first place that no lane needs, and return that. Other places take no memory.

        If there is none, the oldest chunk gives way: it is of an earlier round, or this is a short last batch.
        """
        arrays = self._read(np.arange(self._bounds[chunk], self._bounds[chunk + 1]))
        is_needed = np.zeros(len(self._loaded_at) + 1, bool)  # the last is for _NONE
        is_needed[self._place_of_chunk[self._chunk_of_lane[self._first_lane : self._last_lane + 1]]] = True
        place = int(np.where(is_needed[:-1], self._loaded_at, 0).argmin())
        self._loaded_at[place] = self._loaded_at.max() + 1
        if self._chunk_in_place[place] != _NONE:
            self._place_of_chunk[self._chunk_in_place[place]] = _NONE
        self._chunk_in_place[place], self._place_of_chunk[chunk] = chunk, place
        for kept, samples in zip(self._arrays, arrays, strict=True):
            kept[place, : len(samples)] = samples
        return place
