"""The validation samples of a job with the section `data`, which `predict` takes without --data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpctrain.data.batch import Batch
from hpctrain.data.dataset import Reader, Reconstruction
from hpctrain.data.decoding import Decoding
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.open import OpenedData
from hpctrain.data.order import Indices
from hpctrain.data.sources.files import place_of
from hpctrain.data.sources.images import Images
from hpctrain.data.sources.marks import Replaced
from hpctrain.inference.array_inputs import ArrayInputs, rows_read_together
from hpctrain.inference.columns import as_arrow
from hpctrain.inference.file_columns import KeptColumns
from hpctrain.inference.file_digest import files_digest
from hpctrain.inference.grid_metadata import prediction_metadata
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.slabs import DomainPart


class ValidationInputs(ArrayInputs):
    """Implements `PredictionInputs`. It reads the files, because a rank may hold other samples than it predicts."""

    num_incomplete = 0  # the report of the data has them

    def __init__(self, data: OpenedData, decoding: Decoding, path: str, keep: Sequence[str], ranks: RankGroup) -> None:
        """`path`: of the samples; empty if they are built in. All ranks."""
        assert data.test_reader is not None
        self.data = data
        self._decoding = decoding
        self._reader = data.test_reader
        self._stored = self._reader.share.source.as_stored()
        skipped = ranks.once(self._stored.skipped_rows)
        self._samples_above_gaps = skipped - np.arange(len(skipped))
        self._columns = KeptColumns(self._stored)
        self._columns.find_types(keep, ranks)
        self.identity = f"validation {data.test_fingerprint}"
        if path and ranks.once(lambda: place_of(path).exists()):
            self.identity += files_digest(path, ranks)
        grids = GridRecord.from_arrays(data.preparation)
        self.prediction_metadata = prediction_metadata(decoding, grids, self._stored.grids)

    @property
    def replaced(self) -> Replaced:
        """Those of the kept columns; the report of the data has the others."""
        return self._columns.marks.replaced

    def __len__(self) -> int:
        return len(self._reader.rows)

    def batches(self, rows: range, batch_size: int, domain: DomainPart) -> Iterator[Batch]:
        """Reads many batches at once."""
        reader: Reader = Reconstruction(self._reader) if self._decoding.reconstructs else self._reader
        for chunk in rows_read_together(rows, batch_size, self._reader.prepare.transform.shape):
            inputs, targets = reader.read(chunk)
            for start in range(0, max(len(chunk), 1), batch_size):
                cut = slice(start, start + batch_size)
                samples = domain.cut(np.ascontiguousarray(inputs[cut]), targets[cut])
                yield Batch(*samples, chunk[cut], len(chunk[cut]), 0, 0)

    def origin(self, rows: range) -> Mapping[str, Any]:
        """See `PredictionInputs`."""
        file_rows = self._reader.rows[rows.start : rows.stop]
        columns = {"row": file_rows + self._samples_above_gaps.searchsorted(file_rows, side="right")}
        if not self._decoding.reconstructs:
            columns["target"] = self._targets(file_rows)
        if isinstance(self._stored, Images):
            columns["file"] = self._stored.file_names(file_rows)
        return {name: as_arrow(name, column) for name, column in columns.items()}

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """Sources read columns at consecutive rows."""
        if not rows:
            return self._columns.read(rows, names)
        file_rows = self._reader.rows[rows.start : rows.stop]
        span = self._columns.read(range(file_rows[0], file_rows[-1] + 1), names)
        return {name: column.take(file_rows - file_rows[0]) for name, column in span.items()}

    def _targets(self, file_rows: Indices) -> np.ndarray:
        """Labels as they are predicted, or values without the rounding of their normalisation."""
        encoding = self._reader.prepare.targets
        if encoding.classes is None:
            return self._stored.read_targets(file_rows).astype(np.float64)
        return np.asarray(encoding.classes[encoding.encode(self._reader.share.read_targets(file_rows))])
