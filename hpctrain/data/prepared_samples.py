"""The reader of training and evaluation. Once it has memory, it prepares each sample once, and a batch is one gather.

The ranks of a node may share that memory: see `train/node_samples.py`. A flag for each sample is set after its values.
No lock is needed, because ranks that prepare the same sample write the same bytes.
"""

from __future__ import annotations

from copy import copy
from math import prod

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.data.dataset import Allocate, OnDemandReader
from hpctrain.data.order import Indices
from hpctrain.data.rows import RowRange, Rows, chunks_of, positions_in
from hpctrain.layout.slabs import DomainPart

SMALL_BYTES = 256 * 2**20
"""Data up to this size after preparation are kept from the start. Stored runs depend on it: see `_axes_in_memory`."""
TINY_BYTES = 2**20
"""Data up to this size are not worth sharing."""
_LEAST_GATHERED_BYTES = 2**21  # by one worker


class PreparedSamples:
    """Implements `Reader`.

    Attributes:
        reader: prepares the samples; None once all are kept, which frees their files and their stored form.
        ids: of the samples that this rank reads.
        num_bytes: of memory that `keep_in` needs.
        fills_at_start: whether all samples are prepared before training, because that reads no file again.
    """

    def __init__(self, reader: OnDemandReader, *, is_resumed: bool = False, is_small: bool | None = None) -> None:
        share, source = reader.share, reader.share.source
        self.reader: OnDemandReader | None = reader
        self.name, self.is_held, self._workers = source.name, share.is_held, share.workers
        self.ids: Rows = positions_in(reader.rows, share.rows) if share.is_held else RowRange(0, len(reader.rows))
        self._inputs, self._targets = reader.read(np.empty(0, np.int64))
        self._is_kept: np.ndarray | None = None
        self._num_read = 0
        self._sample_bytes = sum(array.itemsize * prod(array.shape[1:]) for array in (self._inputs, self._targets))
        self.num_bytes = len(self.ids) * (self._sample_bytes + 1) + 64

        is_by_sample = not (source.decoded_when_read or share.whole_chunks)
        if is_small is None:
            is_small = is_by_sample and len(self.ids) * self._sample_bytes <= SMALL_BYTES
        self.is_small = is_small
        is_decoded = any(array.num_bytes * 16 > self.num_bytes for array in source.as_stored().decoded_arrays)
        is_at_hand = source.files is None or is_decoded or self.num_bytes <= TINY_BYTES
        self.fills_at_start = share.is_held or (is_small and bool(share.loaded or (is_at_hand and not is_resumed)))
        may_be_transposed = is_by_sample and not (is_small or share.loaded) and self._inputs.ndim > 2
        self._axes = None if may_be_transposed else [*range(self._inputs.ndim)]

    @property
    def has_memory(self) -> bool:
        """Whether samples are kept."""
        return self._is_kept is not None

    def keep_in(self, memory: np.ndarray) -> None:
        """Keep samples in these `num_bytes` zeros from now on. Another thread may be reading."""
        arrays, start = [], 0
        for array in (self._inputs, self._targets):
            arrays.append(np.ndarray((len(self.ids), *array.shape[1:]), array.dtype, memory, start))
            start += -(-arrays[-1].nbytes // 16) * 16
        self._inputs, self._targets = arrays
        self._is_kept = memory[start : start + len(self.ids)].view(bool)

    def fill(self, places: Rows) -> None:
        """Prepare those samples at these places of `ids` that no rank has prepared."""
        reader, is_kept = self.reader, self._is_kept
        assert reader is not None
        assert is_kept is not None
        for some in chunks_of(places, reader.share.chunk_length * max(self._workers.count, 1)):
            if len(missing := some[~is_kept[some]]):
                reader.write(self.ids[missing], self._inputs, self._targets, missing)
                Fence()()  # Arm could otherwise show the flags to another core before the values
                is_kept[missing] = True
                self._num_read += len(missing)

    def close_source_if_complete(self) -> bool:
        """Returns whether all samples are kept. No other thread may be reading."""
        if self.reader and self._is_kept is not None and self._is_kept.all():
            self.reader = None
        return self.reader is None

    def part(self, domain: DomainPart) -> PreparedSamples:
        """Keeps only this part."""
        if self.reader:
            return PreparedSamples(self.reader.part(domain), is_small=self.is_small)
        part = copy(self)
        part._inputs, part._targets = map(np.array, domain.cut(self._inputs, self._targets))
        part._is_kept, part._axes = np.ones(len(self.ids), bool), [*range(part._inputs.ndim)]
        return part

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """See `Reader`."""
        shape, axes = (len(ids), *self._inputs.shape[1:]), self._axes_in_memory(ids)
        inputs = allocate([shape[axis] for axis in axes], self._inputs.dtype).transpose(np.argsort(axes))
        if self._is_kept is None:
            assert self.reader is not None
            targets = np.empty((len(ids), *self._targets.shape[1:]), self._targets.dtype)
            self.reader.write(ids, inputs, targets, np.arange(len(ids)))
            return inputs, targets
        places = self.ids.searchsorted(ids)
        if self.reader and not self._is_kept[places].all():
            if self.is_small and 10 * self._num_read > len(self.ids):  # in their order, they take far fewer requests
                self.fill(RowRange(int(places[0]), len(self.ids)))  # each rank begins elsewhere
                self.fill(RowRange(0, int(places[0])))
            self.fill(np.unique(places))
        Fence()()

        def gather(cut: slice) -> None:
            self._inputs.take(places[cut], axis=0, out=inputs[cut], mode="clip")  # "raise" would copy twice

        self._workers.divide(gather, len(ids), _LEAST_GATHERED_BYTES // max(self._sample_bytes, 1))
        return inputs, self._targets[places]

    def _axes_in_memory(self, ids: Indices) -> list[int]:
        """Batches of large arrays have the layout of their file, such as Fortran's. It changes how kernels round."""
        if self._axes is None and self.reader and len(ids):
            sample = self.reader.read(ids[:1])[0][0]
            axes = np.arange(sample.ndim)
            if not sample.flags.c_contiguous:
                axes = np.argsort(-np.abs(sample.strides), kind="stable")
            self._axes = [0, *(axes + 1).tolist()]
        return self._axes or [*range(self._inputs.ndim)]
