"""The columns that `predict --keep` copies. Those of a CSV file become numbers if no cell loses anything by that."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import and_
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.rows import RowRange, chunks_of
from hpctrain.data.sources.names import Names
from hpctrain.data.sources.source import Source
from hpctrain.errors import DataError
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import ALONE, RankGroup

_CELLS_AT_ONCE = 2**21
_NO_NUMBER = ("", "NA", "N/A", "NaN", "nan", "NULL", "null")
_PATTERNS = {
    "int64": r"^(0|-?[1-9][0-9]*)$",
    "float64": r"^-?(inf|(0|[1-9][0-9]{0,14})(\.[0-9]+)?([eE][+-][0-9]+)?)$",  # "12e3" may be a code
}


class KeptColumns:
    """Reads columns of a source with the same types for all rows."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._known = Names(source.names, "column", Path(source.name))
        self._types: dict[str, str] = {}

    def find_types(self, names: Sequence[str], ranks: RankGroup) -> None:
        """All ranks, which look at each cell of a CSV file once. Raises DataError for an unknown name."""
        if names and not self._source.names:
            raise DataError(f"{self._source.name} has no columns to keep: omit --keep")
        columns = [column for column in map(self._known.pick, names) if column not in self._types]
        if columns and self._source.number_format:
            fitting = ranks.merged(lambda: self._fitting_types(columns, ranks), and_)
            for column in columns:
                self._types[column] = next((kind for kind in _PATTERNS if (column, kind) in fitting), "string")

    def read(self, rows: range, names: Sequence[str]) -> dict[str, Any]:
        """An array of Arrow for each name."""
        import pyarrow as pa

        if not names:
            return {}
        self.find_types(names, ALONE)
        chunks = [self._source.read_columns(chunk, [*map(self._known.pick, names)]) for chunk in self._chunks(rows)]
        kept = {}
        for name in names:
            column = self._known.pick(name)
            kept[name] = pa.concat_arrays([chunk[column] for chunk in chunks])
            if self._types.get(column, "string") != "string":
                kept[name] = self._plain(kept[name]).cast(self._types[column])
        return kept

    def metadata(self, name: str) -> dict[str, str]:
        """See `Source.column_metadata`."""
        return self._source.column_metadata(self._known.pick(name))

    def _chunks(self, rows: range) -> Iterable[Indices]:
        length = max(_CELLS_AT_ONCE // len(self._source.names), 1)
        return chunks_of(RowRange(rows.start, rows.stop), length) if rows else [np.empty(0, np.int64)]

    def _fitting_types(self, columns: Sequence[str], ranks: RankGroup) -> set[tuple[str, str]]:
        """The pairs of a column and a type that can hold its cells in this rank's part of the rows."""
        fitting = {(column, kind) for column in columns for kind in _PATTERNS}
        length = len(self._source)
        for rows in self._chunks(range(length)[block(length, ranks.size, ranks.rank)]):
            cells = {name: self._plain(text) for name, text in self._source.read_columns(rows, columns).items()}
            fitting = {(column, kind) for column, kind in fitting if _fits(cells[column], kind)}
            if not fitting:
                break
        return fitting

    def _plain(self, cells: Any) -> Any:
        """Cells with a decimal point, and null for a missing number."""
        import pyarrow as pa
        import pyarrow.compute as pc

        if self._source.number_format and self._source.number_format.decimal == ",":
            cells = pc.replace_substring(pc.replace_substring(cells, ".", " "), ",", ".")
        is_missing = pc.is_in(cells, pa.array(_NO_NUMBER))
        return pc.if_else(is_missing, None, cells) if is_missing.true_count else cells


def _fits(cells: Any, kind: str) -> bool:
    import pyarrow as pa
    import pyarrow.compute as pc

    try:
        cells.cast(kind)
    except pa.ArrowInvalid:
        return False
    return not pc.match_substring_regex(cells, _PATTERNS[kind]).false_count
