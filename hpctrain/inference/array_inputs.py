"""`ArrayInputs`: what the new data and the validation samples of a job with the section `data` have in common."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import prod
from typing import Any

import numpy as np

from hpctrain.data.decoding import Decoding, probability_columns
from hpctrain.data.order import Indices
from hpctrain.data.rows import RowRange, chunks_of
from hpctrain.data.share import CHUNK_BYTES
from hpctrain.inference.file_columns import KeptColumns
from hpctrain.train.outputs import SampleOutputs


class ArrayInputs:
    """Implements a part of `PredictionInputs`."""

    calls_model = False
    _decoding: Decoding
    _columns: KeptColumns

    def name_classes(self, engine: Any) -> None:
        """The preparation has their names."""

    def predictions(self, computed: SampleOutputs) -> dict[str, Any]:
        """See `PredictionInputs`."""
        columns = {"prediction": self._decoding.predictions(computed.outputs)}
        if self._decoding.classes is not None:
            columns |= probability_columns(computed.outputs, self._decoding.classes)
        return columns

    def kept_metadata(self, name: str) -> Mapping[str, str]:
        """See `PredictionInputs`."""
        return self._columns.metadata(name)


def rows_read_together(rows: range, batch_size: int, sample_shape: tuple[int, ...]) -> Iterable[Indices]:
    """Divide the rows into whole batches of about `CHUNK_BYTES` together. No rows give one empty part."""
    if not rows:
        return [np.empty(0, np.int64)]
    batch_bytes = 8 * batch_size * prod(sample_shape)
    return chunks_of(RowRange(rows.start, rows.stop), batch_size * max(CHUNK_BYTES // batch_bytes, 1))
