"""`WindowChunks`: `data.order="chunks"` for fields. Neighbouring windows share their rows, which are read once."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import replace

import numpy as np

from hpctrain.data.chunks import SampleChunks
from hpctrain.fields.schema import FORCING, TARGET
from hpctrain.fields.series import FieldSeries
from hpctrain.job.settings import Data

_WANTED_WINDOWS = 16  # in a chunk, so that the rows that it shares with the next one are few


class WindowChunks:
    """Keeps the rows of the chunks that were used last. A window belongs to the chunk of its first row.

    Attributes:
        chunks: of the windows. They do not depend on the leads, which may grow in the middle of an epoch.
        num_kept: a loader sets it to the number of chunks that its batches are drawn from at a time.
    """

    def __init__(self, series: FieldSeries, first_rows: np.ndarray, window_length: int, settings: Data) -> None:
        self._series, self._first_rows, self._window_length = series, first_rows, window_length
        of_rows = SampleChunks.starting_at(
            series.chunk_starts, len(series.axis), series.row_size, settings, _WANTED_WINDOWS
        )
        chunks = of_rows.at(first_rows)
        num_rows = len(first_rows) + (len(chunks.bounds) - 1) * (window_length - 1)  # each keeps its last window whole
        self.chunks = replace(chunks, sample_bytes=chunks.sample_bytes * num_rows // len(first_rows))
        self.num_kept = 0
        self._kept: OrderedDict[int, dict[str, np.ndarray]] = OrderedDict()

    def read(self, role: str, window: int, rows: np.ndarray) -> np.ndarray:
        """As `FieldSeries.read`, for some rows of the window with this number."""
        if not self.num_kept or role not in (TARGET, FORCING):
            return self._series.read(role, rows)
        bounds = self.chunks.bounds
        chunk = int(bounds.searchsorted(window, side="right")) - 1
        first, last = self._first_rows[[bounds[chunk], bounds[chunk + 1] - 1]]
        if chunk not in self._kept:
            while len(self._kept) >= self.num_kept:
                self._kept.popitem(last=False)
            span = np.arange(first, min(last + self._window_length, len(self._series.axis)))
            self._kept[chunk] = {kept: self._series.read(kept, span) for kept in (TARGET, FORCING)}
        self._kept.move_to_end(chunk)
        return np.asarray(self._kept[chunk][role][rows - first])
