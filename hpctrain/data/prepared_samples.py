"""The reader of training and evaluation. Once it has memory, it prepares each sample once, and a batch is one gather.

The ranks of a node may share that memory: see `train/node_samples.py`. A flag for each sample is set after its values.
They need no common lock, because ranks that prepare the same sample write the same bytes.

8-bit inputs are kept as bytes where that pays, and each batch is converted: see `stored_inputs.py`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from math import prod
from typing import NoReturn

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.data.dataset import Allocate, Dataset, OnDemandReader
from hpctrain.data.deal import deal_samples, dealt_ids
from hpctrain.data.order import Indices
from hpctrain.data.partition import by_range
from hpctrain.data.rows import RowRange, Rows, chunks_of, positions_in
from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.stored_inputs import ByteTransform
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
        is_dealt: whether it gets them from other ranks; see `deal.py`.
        num_bytes: of memory that `keep_in` needs.
        num_values: of all inputs in their source.
        is_tiny: whether they are not worth sharing; the same whatever their form is on this rank.
        fills_at_start: whether all samples are prepared before training, because that reads no file again.
        transform: of the inputs, if they are kept as bytes.
        lock: is held while a batch is read.
    """

    def __init__(
        self,
        reader: OnDemandReader,
        *,
        is_resumed: bool = False,
        is_small: bool | None = None,
        is_for_gpu: Callable[[], bool] = lambda: False,
    ) -> None:
        """`is_for_gpu`: whether batches will be read through `left_to_device`; it is asked only if that matters."""
        share, source = reader.share, reader.share.source
        self.reader: OnDemandReader | None = reader
        self.name, self.is_held, self._workers = source.name, share.is_held, share.workers
        self.is_dealt = share.dealt_among is not None
        self.ids: Rows = RowRange(0, len(reader.rows))
        if share.dealt_among:
            self.ids = dealt_ids(len(reader.rows), share.dealt_among)
        elif share.is_held:
            self.ids = positions_in(reader.rows, share.rows)
        self._inputs, self._targets = reader.read(np.empty(0, np.int64))
        self._is_kept: np.ndarray | None = None
        self._num_read = 0
        self._is_for_gpu, self.lock = is_for_gpu, threading.Lock()
        prepared_bytes = len(self.ids) * (_bytes_of_sample(self._inputs) + _bytes_of_sample(self._targets))

        stored = source.read(np.empty(0, np.int64))[0].dtype if share.loaded is None else share.loaded[1].dtype
        self.num_values = len(self.ids) * prod(source.input_shape)
        self.is_tiny = prepared_bytes <= TINY_BYTES
        self.transform = ByteTransform.if_it_pays(reader.prepare.transform, stored, is_for_gpu)
        if self.transform:
            self.transform, self._inputs = self.transform.part(reader.domain), self._inputs.astype(stored)
        self._sample_bytes = _bytes_of_sample(self._inputs) + _bytes_of_sample(self._targets)
        self.num_bytes = len(self.ids) * (self._sample_bytes + 1) + 64

        is_by_sample = not (source.decoded_when_read or share.whole_chunks)
        if is_small is None:
            is_small = is_by_sample and prepared_bytes <= SMALL_BYTES
        self.is_small = is_small
        is_decoded = any(array.num_bytes * 16 > prepared_bytes for array in source.as_stored().decoded_arrays)
        is_at_hand = source.files is None or is_decoded or self.is_tiny
        self.fills_at_start = share.is_held or (is_small and bool(share.loaded or (is_at_hand and not is_resumed)))
        may_be_transposed = is_by_sample and not (is_small or share.loaded) and self._inputs.ndim > 2
        self._axes = None if may_be_transposed else [*range(self._inputs.ndim)]

    @property
    def has_memory(self) -> bool:
        """Whether samples are kept."""
        return self._is_kept is not None

    @property
    def is_in_decoded_copy(self) -> bool:
        """Whether that holds the inputs as they would be kept here, and the targets are cheap to prepare."""
        if not (self.reader and self.transform) or _bytes_of_sample(self._targets) > _bytes_of_sample(self._inputs):
            return False
        source = self.reader.share.source
        decoded_bytes = sum(array.num_bytes for array in source.decoded_arrays if array.has_copy)
        return source is source.as_stored() and decoded_bytes >= len(source) * prod(source.input_shape)

    def keep_in(self, memory: np.ndarray) -> None:
        """Keep samples in these `num_bytes` zeros from now on. Another thread may be reading."""
        arrays, start = [], 0
        for array in (self._inputs, self._targets):
            arrays.append(np.ndarray((len(self.ids), *array.shape[1:]), array.dtype, memory, start))
            start += -(-arrays[-1].nbytes // 16) * 16
        self._inputs, self._targets = arrays
        self._is_kept = memory[start : start + len(self.ids)].view(bool)

    def fill_at_start(self, num_sharers: int = 1, position: int = 0) -> None:
        """Prepare all samples, together with the ranks that share the memory. All ranks."""
        reader, is_kept = self.reader, self._is_kept
        assert reader is not None
        assert is_kept is not None
        share = reader.share
        if share.dealt_among is None:
            self.fill(by_range(len(self.ids), num_sharers, position))
            return
        # Ranks that share the memory are in different deals, and each writes the same bytes.
        local_ids = positions_in(reader.rows, share.rows)
        pieces = deal_samples(self._as_kept(reader).read, local_ids, share.chunk_length, share.dealt_among)
        for ids, inputs, targets in pieces:
            places = self.ids.searchsorted(ids)
            self._inputs[places], self._targets[places] = inputs, targets
            note_progress()
        Fence()()
        is_kept[:] = True

    def fill(self, places: Rows) -> None:
        """Prepare those samples at these places of `ids` that no rank has prepared."""
        reader, is_kept = self.reader, self._is_kept
        assert reader is not None
        assert is_kept is not None
        for some in chunks_of(places, reader.share.chunk_length * max(self._workers.count, 1)):
            if len(missing := some[~is_kept[some]]):
                self._as_kept(reader).write(self.ids[missing], self._inputs, self._targets, missing)
                Fence()()  # Arm could otherwise show the flags to another core before the values
                is_kept[missing] = True
                self._num_read += len(missing)
                note_progress()

    def fill_from(self, place: int) -> None:
        """Prepare all samples that no rank has prepared. Ranks divide the work by beginning at different places."""
        if self.reader:
            self._axes_in_memory(self.ids[:1])  # while the source is open
            self.fill(RowRange(place, len(self.ids)))
            self.fill(RowRange(0, place))

    def fill_decoded_from(self, place: int) -> None:
        """The same for only those images that are in the decoded copy."""
        if self.reader is None:
            return
        for array in self.reader.share.source.decoded_arrays:
            if array.memory:
                decoded = np.flatnonzero(array.memory.flags[self.reader.rows[self.ids[:]]])
                self.fill(decoded[decoded >= place])
                self.fill(decoded[decoded < place])

    def _as_kept(self, reader: OnDemandReader) -> OnDemandReader:
        return reader.as_stored(self._inputs.dtype) if self.transform else reader

    def close_source_if_complete(self) -> bool:
        """Returns whether all samples are kept. No other thread may be reading."""
        if self.reader and self._is_kept is not None and self._is_kept.all():
            self.reader = None
        return self.reader is None

    def part(self, domain: DomainPart) -> PreparedSamples:
        """Keeps only this part."""
        if self.reader:
            return PreparedSamples(self.reader.part(domain), is_small=self.is_small, is_for_gpu=self._is_for_gpu)
        part = copy(self)
        part.transform, part.lock = self.transform and self.transform.part(domain), threading.Lock()
        part._inputs, part._targets = map(np.array, domain.cut(self._inputs, self._targets))
        part._is_kept, part._axes = np.ones(len(self.ids), bool), [*range(part._inputs.ndim)]
        return part

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """See `Reader`."""
        transform = self.transform
        if transform is None:
            return self.read_as_kept(ids, allocate)
        stored, targets = self.read_as_kept(ids)
        inputs = self._empty_batch(ids, allocate, transform.dtype)
        least = _LEAST_GATHERED_BYTES // max(_bytes_of_sample(inputs), 1)
        self._workers.divide(lambda cut: transform.on_host(stored[cut], inputs[cut]), len(ids), least)
        return inputs, targets

    def read_as_kept(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """The same without the `transform`."""
        with self.lock:
            return self._read_into(ids, self._empty_batch(ids, allocate, self._inputs.dtype))

    def _empty_batch(self, ids: Indices, allocate: Allocate, dtype: np.dtype) -> np.ndarray:
        shape, axes = (len(ids), *self._inputs.shape[1:]), self._axes_in_memory(ids)
        return allocate([shape[axis] for axis in axes], dtype).transpose(np.argsort(axes).tolist())

    def _read_into(self, ids: Indices, inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        if self._is_kept is None:
            assert self.reader is not None
            targets = np.empty((len(ids), *self._targets.shape[1:]), self._targets.dtype)
            self._as_kept(self.reader).write(ids, inputs, targets, np.arange(len(ids)))
            return inputs, targets
        places = self.ids.searchsorted(ids)
        if self.reader and not self._is_kept[places].all():
            if self.is_small and 10 * self._num_read > len(self.ids):  # in their order, they take far fewer requests
                self.fill_from(int(places[0]))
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


@dataclass(frozen=True)
class _AsKept:
    """Implements `Reader`."""

    samples: PreparedSamples

    def part(self, domain: DomainPart) -> NoReturn:
        raise AssertionError("take the part before `left_to_device`")

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        return self.samples.read_as_kept(ids, allocate)


def left_to_device(dataset: Dataset) -> Dataset:
    """The same samples for the loader of a GPU, whose batches then have `StoredInputs` if the inputs are bytes."""
    samples = dataset.reader
    if isinstance(samples, PreparedSamples) and samples.transform:
        return replace(dataset, reader=_AsKept(samples), left_to_device=samples.transform)
    return dataset


def _bytes_of_sample(batch: np.ndarray) -> int:
    return batch.itemsize * prod(batch.shape[1:])
