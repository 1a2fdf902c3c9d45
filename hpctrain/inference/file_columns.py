"""The columns that `predict --keep` copies. Those of a CSV file become numbers if no cell loses anything by that."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import and_, or_
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.rows import RowRange, chunks_of
from hpctrain.data.sources.marks import Marks
from hpctrain.data.sources.names import Names
from hpctrain.data.sources.parquet_columns import is_text
from hpctrain.data.sources.source import Source
from hpctrain.errors import DataError
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import ALONE, RankGroup

_CELLS_AT_ONCE = 2**21
_NO_NUMBER = ("NA", "N/A", "NaN", "nan", "NULL", "null")
_PATTERNS = {
    "int64": r"^(0|-?[1-9][0-9]*)$",
    "float64": r"^-?(inf|(0|[1-9][0-9]{0,14})(\.[0-9]+)?([eE][+-][0-9]+)?)$",  # "12e3" may be a code
}

_Pairs = set[tuple[str, str]]  # of a column and a fact about it


class KeptColumns:
    """Reads columns of a source with the same types for all rows."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._known = Names(source.names, "column", Path(source.name))
        self._types: dict[str, str] = {}
        self.marks = Marks(source.marks.setting if source.marks else "auto")
        self._no_number = ("", *_NO_NUMBER) if isinstance(self.marks.setting, str) else ("",)

    def find_types(self, names: Sequence[str], ranks: RankGroup) -> None:
        """All ranks, which look at each cell of a CSV file once. Raises DataError for an unknown name."""
        if names and not self._source.names:
            raise DataError(f"{self._source.name} has no columns to keep: omit --keep")
        columns = [column for column in map(self._known.pick, names) if column not in self._types]
        if columns and self._source.number_format:
            local_fitting, local_kinds = ranks.each(lambda: self._look_at_cells(columns, ranks))
            fitting, kinds = ranks.merged(lambda: local_fitting, and_), ranks.merged(lambda: local_kinds, or_)
            for column in columns:
                self._types[column] = next((kind for kind in _PATTERNS if (column, kind) in fitting), "string")
                if (column, "marks") in kinds and (column, "values") not in kinds:
                    self._types[column] = "string"  # without any number, "NA" is a word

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
            kept[name] = _without_listed(self.marks, column, pa.concat_arrays([chunk[column] for chunk in chunks]))
            if self._types.get(column, "string") != "string":
                plain = self._plain(kept[name])
                self.marks.count(column, kept[name].filter(plain.is_null()).drop_null().to_pylist())
                kept[name] = plain.cast(self._types[column])
        return kept

    def metadata(self, name: str) -> dict[str, str]:
        """See `Source.column_metadata`."""
        return self._source.column_metadata(self._known.pick(name))

    def _chunks(self, rows: range) -> Iterable[Indices]:
        length = max(_CELLS_AT_ONCE // len(self._source.names), 1)
        return chunks_of(RowRange(rows.start, rows.stop), length) if rows else [np.empty(0, np.int64)]

    def _look_at_cells(self, columns: Sequence[str], ranks: RankGroup) -> tuple[_Pairs, _Pairs]:
        """For this rank's part of the rows: the types that can hold each column, and if it has "values" and "marks"."""
        import pyarrow.compute as pc

        kinds: _Pairs = set()
        fitting = {(column, kind) for column in columns for kind in _PATTERNS}
        length = len(self._source)
        for rows in self._chunks(range(length)[block(length, ranks.size, ranks.rank)]):
            cells = {}
            for name, text in self._source.read_columns(rows, columns).items():
                text = _without_listed(Marks(self.marks.setting), name, text)
                cells[name] = self._plain(text)
                if cells[name].null_count < len(text):
                    kinds.add((name, "values"))
                elif pc.not_equal(text, "").true_count:
                    kinds.add((name, "marks"))
            fitting = {(column, kind) for column, kind in fitting if _fits(cells[column], kind)}
            if not fitting:
                break
        return fitting, kinds

    def _plain(self, cells: Any) -> Any:
        """Cells with a decimal point, and null for a missing number."""
        import pyarrow as pa
        import pyarrow.compute as pc

        if self._source.number_format and self._source.number_format.decimal == ",":
            cells = pc.replace_substring(pc.replace_substring(cells, ".", " "), ",", ".")
        is_missing = pc.is_in(cells, pa.array(self._no_number))
        return pc.if_else(is_missing, None, cells) if is_missing.true_count else cells


def _without_listed(marks: Marks, column: str, cells: Any) -> Any:
    """The cells with null for each mark that the user has listed."""
    import pyarrow as pa
    import pyarrow.compute as pc

    is_number = pa.types.is_integer(cells.type) or pa.types.is_floating(cells.type)
    if not marks.listed or not (is_number or is_text(pa, cells.type)):
        return cells
    words = np.array([str(cell) for cell in cells.to_pylist() if cell is not None], np.str_)
    is_marked = np.zeros(len(cells), bool)
    is_marked[cells.is_valid().to_numpy(zero_copy_only=False)] = marks.in_words(column, words) != words
    return pc.if_else(is_marked, None, cells)


def _fits(cells: Any, kind: str) -> bool:
    import pyarrow as pa
    import pyarrow.compute as pc

    try:
        cells.cast(kind)
    except pa.ArrowInvalid:
        return False
    return not pc.match_substring_regex(cells, _PATTERNS[kind]).false_count
