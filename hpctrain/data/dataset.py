"""A data set ready for training: cleaned, transformed, with samples numbered from 0."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import Protocol

import numpy as np

from hpctrain.data.chunks import SampleChunks
from hpctrain.data.order import Indices
from hpctrain.data.rows import Rows
from hpctrain.data.share import Share
from hpctrain.data.stored_inputs import ByteTransform
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform
from hpctrain.errors import DataError
from hpctrain.layout.slabs import WHOLE, DomainPart

Allocate = Callable[[Sequence[int], np.dtype], np.ndarray]
"""Like `np.empty`."""
_BLOCK_VALUES = 2**17  # are prepared at once, so that they are still in the processor's cache when they are copied


class Reader(Protocol):
    """Returns samples by their numbers."""

    def part(self, domain: DomainPart) -> Reader:
        """A reader for that part of each sample; it keeps no more in memory."""

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """As `Dataset.read`, for samples that this rank can read. The inputs may be in an array from `allocate`."""


@dataclass(frozen=True)
class Preparation:
    """The conversion of raw samples to inputs and targets of a model."""

    transform: Transform
    targets: Targets

    def __call__(self, raw: tuple[np.ndarray, np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        """Convert the inputs and targets of `Source.read` to those of `Dataset.read`."""
        return self.transform(raw[0]), self.targets.encode(raw[1])

    def part(self, domain: DomainPart) -> Preparation:
        """The same preparation for samples that are read partly."""
        targets = self.targets
        if domain.features:
            return Preparation(self.transform.of_features(domain.features), targets)
        if domain.gives_rows:
            targets = replace(targets, outputs=targets.outputs // domain.height * len(domain.rows))
            if targets.units is not None and targets.mask is not None:
                mean = targets.units[0].reshape(-1, domain.height, self.transform.shape[-1])[:, domain.rows]
                targets = replace(targets, units=(mean.ravel(), targets.units[1]))
        return Preparation(self.transform.part(domain.rows), targets)


@dataclass(frozen=True)
class OnDemandReader:
    """Implements `Reader`: prepares samples when they are requested; sample k is in row `rows[k]` of the source."""

    share: Share
    rows: Rows
    prepare: Preparation
    domain: DomainPart = WHOLE

    def part(self, domain: DomainPart) -> OnDemandReader:
        """Reads only this part if the source supports that; else it takes the part after reading."""
        source, in_part = self.share.source, None
        if self.share.loaded is None:
            if domain.features:
                in_part = source.of_features(domain.features)
            elif source.input_shape == self.prepare.transform.shape and domain.size > 1:
                in_part = source.part(domain.rows, targets=domain.gives_rows)
            if in_part is not None:
                return replace(self, share=replace(self.share, source=in_part), prepare=self.prepare.part(domain))
        return replace(self, domain=domain)

    def as_stored(self, dtype: np.dtype) -> OnDemandReader:
        """Only reshapes the inputs, which have this dtype."""
        return replace(self, prepare=replace(self.prepare, transform=Transform(self.prepare.transform.shape, dtype)))

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """Reads and prepares the samples."""
        return self.domain.cut(*self.prepare(self.share.read(self.rows[ids])))

    def write(self, ids: Indices, inputs: np.ndarray, targets: np.ndarray, places: Indices) -> None:
        """Put the same at these places of two arrays, with the share's workers."""
        share, rows = self.share, self.rows[ids]
        length = max(_BLOCK_VALUES // max(prod(self.prepare.transform.shape), 1), 1)
        chunk = share.read(rows) if share.whole_chunks else None  # each worker would decode all of it

        def write_part(part: slice) -> None:
            raw_inputs, raw_targets = (chunk[0][part], chunk[1][part]) if chunk else share.read(rows[part])
            for start in range(0, len(raw_inputs), length):
                cut = slice(start, start + length)
                prepared = self.domain.cut(*self.prepare((raw_inputs[cut], raw_targets[cut])))
                inputs[places[part][cut]], targets[places[part][cut]] = prepared

        share.workers.divide(write_part, len(ids))


@dataclass(frozen=True)
class Reconstruction:
    """Implements `Reader`: the targets are the inputs themselves, with one row for each sample."""

    reader: Reader
    domain: DomainPart = WHOLE

    def part(self, domain: DomainPart) -> Reconstruction:
        """Targets may be whole if inputs are not: so whole samples are read, and then divided."""
        return replace(self, domain=domain)

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """Inputs (n, *sample_shape), and the same numbers as (n, size)."""
        inputs, _ = self.reader.read(ids)  # a model may change an array from `allocate` in place
        return self.domain.cut(inputs, inputs.reshape(len(inputs), prod(inputs.shape[1:])))


@dataclass(frozen=True)
class WithClasses:
    """Implements `Reader`: appends the class of each sample to its inputs, in one-hot form."""

    reader: Reader
    num_classes: int

    def part(self, domain: DomainPart) -> WithClasses:
        """The part of the inputs without the class."""
        return replace(self, reader=self.reader.part(domain))

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        """Inputs (n, size + num_classes), and the class numbers."""
        inputs, targets = self.reader.read(ids)
        classes = (targets[:, None] == np.arange(self.num_classes)).astype(inputs.dtype)
        return np.concatenate([inputs.reshape(len(inputs), prod(inputs.shape[1:])), classes], axis=1), targets


@dataclass(frozen=True)
class Dataset:
    """Samples numbered from 0, the same numbers for any number of ranks. Several threads may read at the same time.

    Attributes:
        length: samples, over all ranks.
        sample_shape: of one sample's inputs.
        targets: the classes, or None for a regression, and the number of model outputs for each sample.
        reader: reads the samples.
        held: the samples that this rank holds and computes on, ascending; None: every rank can read every sample.
        chunks: with `data.order="chunks"`, those that a loader reads whole.
        allocate: makes the array for the inputs of a batch.
        left_to_device: if it is set, `read` returns the inputs as bytes, which still need it.
    """

    length: int
    sample_shape: tuple[int, ...]
    targets: Targets
    reader: Reader
    held: np.ndarray | None
    chunks: SampleChunks | None = None
    allocate: Allocate = np.empty
    left_to_device: ByteTransform | None = None
    _kept: dict[int, tuple[np.ndarray, np.ndarray]] = field(default_factory=dict, init=False, repr=False)

    def __len__(self) -> int:
        return self.length

    @property
    def num_classes(self) -> int | None:
        """Number of classes; None for a regression."""
        return None if self.targets.classes is None else len(self.targets.classes)

    @property
    def class_names(self) -> tuple[str, ...]:
        """The label of each class as text; empty for a regression."""
        return () if self.targets.classes is None else tuple(str(label) for label in self.targets.classes)

    @property
    def num_outputs(self) -> int:
        """Number of model outputs for each sample: one for each class or target value."""
        return self.targets.outputs

    def part(self, domain: DomainPart) -> Dataset:
        """The same samples, of which `read` returns only that part."""
        return self if domain.takes_whole or domain == WHOLE else replace(self, reader=self.reader.part(domain))

    def read(self, ids: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Inputs (n, *sample_shape) of the training dtype (tokens: int64), and targets; n may be 0.

        Targets: (n,) int64 class numbers, (n, outputs) of the training dtype for a regression, (n, context) int64 for
        text. Raises DataError for errors that appear only during reading, such as a damaged image.
        """
        return self.reader.read(ids, np.empty if self.chunks else self.allocate)

    def read_and_keep(self, ids: Indices) -> tuple[np.ndarray, np.ndarray]:
        """As `read`, for a whole chunk, which is read from the files only the first time."""
        first = int(ids[0]) if len(ids) else -1
        if first not in self._kept:
            self._kept[first] = self.read(ids)
        return self._kept[first]

    def to_reconstruct(self) -> Dataset:
        """The same samples with their inputs as targets."""
        nothing, _ = self.read(np.empty(0, np.int64))
        targets = Targets(None, prod(self.sample_shape), nothing.dtype)
        return replace(self, targets=targets, reader=Reconstruction(self.reader))

    def with_classes(self) -> Dataset:
        """The same samples as rows that include the class. Raises DataError for a regression."""
        if self.num_classes is None:
            raise DataError("a gan needs classes, but the targets of this data are real numbers")
        shape = (prod(self.sample_shape) + self.num_classes,)
        return replace(self, sample_shape=shape, reader=WithClasses(self.reader, self.num_classes))
