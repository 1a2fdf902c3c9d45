"""The unlabelled data of `predict`, for jobs with the section `data`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.dataset import Allocate, Dataset
from hpctrain.data.decoding import Decoding
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.new_data import missing_error, open_new
from hpctrain.data.open import OpenedData
from hpctrain.data.order import Indices
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import HIDDEN
from hpctrain.data.sources.image_files import HIDDEN_AMONG_IMAGES
from hpctrain.data.sources.images import Images
from hpctrain.data.sources.marks import Replaced
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import InputError
from hpctrain.inference.array_inputs import ArrayInputs, rows_read_together
from hpctrain.inference.file_columns import KeptColumns
from hpctrain.inference.file_data import settings_for
from hpctrain.inference.file_digest import files_digest
from hpctrain.inference.grid_metadata import prediction_metadata
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.slabs import DomainPart
from hpctrain.train.outputs import SampleOutputs


def open_unlabelled(
    job: Job, preparation: Mapping[str, np.ndarray], path: str, world: Group, mesh: Mesh, keep: Sequence[str] = ()
) -> FileInputs:
    """The samples of `path`. All ranks; they share the work of finding the types of the columns to `keep`.

    Raises InputError on all.
    """
    if job.draws:
        raise InputError("a gan does not predict: generate samples with hpctrain.load_model(run).draw(labels)")
    with Retries(job.data.retries, job.data.timeout_seconds).in_use():
        return FileInputs(job, preparation, path, world.rank_group, keep)


class FileInputs(ArrayInputs):
    """Implements `PredictionInputs`. The targets of its batches are zeros."""

    def __init__(
        self, job: Job, preparation: Mapping[str, np.ndarray], path: str, ranks: RankGroup, keep: Sequence[str]
    ) -> None:
        self._settings = settings_for(job, path)
        share_data_keys([self._settings.path], ranks)
        self._new = open_new(self._settings, preparation, ranks, has_targets=False, is_predicted=True)
        self._decoding = Decoding.of(preparation, job.loss, job.reconstructs)
        self._incomplete = np.empty(0, np.int64)  # the dropped rows of the latest range
        self.num_incomplete = 0
        self._columns = KeptColumns(self._new.stored)
        self._columns.find_types(keep, ranks)
        has_underscores = isinstance(self._new.stored, Images) and self._settings.legacy_files is not True
        self.identity = files_digest(self._settings.path, ranks, HIDDEN_AMONG_IMAGES if has_underscores else HIDDEN)
        zeros = self._zeros().to_reconstruct() if job.reconstructs else self._zeros()
        stored = self._new.stored
        self.prediction_metadata = prediction_metadata(
            self._decoding, GridRecord.from_arrays(preparation), stored.grids
        )
        self.data = OpenedData(zeros, None, f"{stored.name}: {len(self):,} samples", stored.notes, preparation)

    def __len__(self) -> int:
        return len(self._new.source)

    @property
    def replaced(self) -> Replaced:
        """See `PredictionInputs`. A column that is both an input and kept counts once."""
        marks = self._new.stored.marks
        return (marks.replaced if marks else Replaced()) | self._columns.marks.replaced

    def batches(self, rows: range, batch_size: int, domain: DomainPart) -> Iterator[Batch]:
        """Reads many batches at once."""
        self._incomplete = np.empty(0, np.int64)
        _, targets = self.data.train.read(np.zeros(min(batch_size, len(rows)), np.int64))
        for chunk in rows_read_together(rows, batch_size, self._new.source.input_shape):
            raw = self._read(chunk)
            for start in range(0, max(len(chunk), 1), batch_size):
                ids = chunk[start : start + batch_size]
                inputs = np.ascontiguousarray(self._new.prepare.transform(raw[start : start + batch_size]))
                yield Batch(*domain.cut(inputs, targets[: len(ids)]), ids, len(ids), 0, 0)

    def predictions(self, computed: SampleOutputs) -> dict[str, Any]:
        """For samples of the latest call of `batches`. Those that `data.missing` drops are masked."""
        columns = super().predictions(computed)
        if len(self._incomplete):
            is_dropped = np.isin(computed.ids, self._incomplete)
            for name, values in columns.items():
                columns[name] = np.ma.array(values)
                columns[name][is_dropped] = np.ma.masked
        if isinstance(self._new.stored, Images):
            columns["file"] = self._new.stored.file_names(computed.ids)
        return columns

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """See `PredictionInputs`."""
        return self._columns.read(rows, names)

    def origin(self, rows: range) -> Mapping[str, Any]:
        """See `PredictionInputs`."""
        return {}

    def _read(self, rows: Indices) -> np.ndarray:
        """Raw inputs, in which only values that will be imputed are missing."""
        source = self._new.source
        raw, _ = source.read(rows)
        if np.isfinite(raw).all():
            return raw
        is_bad = ~np.isfinite(raw).reshape(len(rows), -1)
        incomplete = rows[is_bad.any(axis=1)]
        self.num_incomplete += len(incomplete)
        if self._new.prepare.transform.fill is not None:
            return raw
        if self._settings.missing != "drop":
            refused = incomplete[~self._new.stored.are_empty(incomplete)]
            if len(refused):
                position = int(is_bad[rows.searchsorted(refused[0])].argmax())
                raise missing_error(self._settings, source.where(int(refused[0]), position))
        self._incomplete = np.append(self._incomplete, incomplete)
        return np.where(np.isfinite(raw), raw, 0)

    def _zeros(self) -> Dataset:
        """Samples with the shapes of the training, which take no memory."""
        transform = self._new.prepare.transform
        encoding = self._new.prepare.targets
        target_shape = (encoding.outputs,) if encoding.classes is None else self._decoding.target_shape
        reader = _Repeated(
            np.zeros((1, *transform.shape), transform.dtype), np.zeros((1, *target_shape), encoding.dtype)
        )
        return Dataset(len(self), transform.shape, encoding, reader, None)


@dataclass(frozen=True)
class _Repeated:
    """Implements `Reader` with one sample for all ids."""

    inputs: np.ndarray
    targets: np.ndarray

    def part(self, domain: DomainPart) -> _Repeated:
        return _Repeated(*domain.cut(self.inputs, self.targets))

    def read(self, ids: Indices, allocate: Allocate = np.empty) -> tuple[np.ndarray, np.ndarray]:
        return self.inputs.repeat(len(ids), axis=0), self.targets.repeat(len(ids), axis=0)
