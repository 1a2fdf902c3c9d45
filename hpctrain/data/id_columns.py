"""Finds inputs that identify samples. In a table that is sorted by its target, they give the answer away."""

from __future__ import annotations

import json
import re
from collections.abc import Collection

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.data.order import Indices
from hpctrain.data.rows import hashed
from hpctrain.data.share import Share
from hpctrain.data.sources.arrays import ArraySource
from hpctrain.data.sources.names import shown
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup

_ID_NAME = re.compile(
    r"(?i:(.*[ _.-])?(id|uid|uuid)|id[ _.-].*|index|idx|(s\. ?)?(no|nr)\.|row_?(number|num|id))|.*[a-z](Id|ID)"
)
_FEWEST_ROWS, MOST_ROWS = 20, 200
_MOST_NAMED = 5
_MOST_COMPARED = 2**20


def check_ids(share: Share, categories: Collection[str], ranks: RankGroup) -> None:
    """Raise DataError if an input is named like an id, and has another whole number in every row. All ranks."""
    source = share.source
    inputs = source.column_use.inputs if source.column_use else ()
    named = [name for name in inputs if _ID_NAME.fullmatch(name) and name not in categories]
    ids = [json.dumps(name, ensure_ascii=False) for name in named if _differs_in_every_row(share, name, ranks)]
    if ids:
        raise DataError(
            f"{source.name}: the input {ids[0]} is an id, since it differs in every row. A model can learn the target "
            f"from it, which makes scores too good. Add {shown(ids)} to data.ignore, as in "
            f"data.ignore = [{ids[0]}]. If it is a real input, list all inputs in data.features"
        )


def _differs_in_every_row(share: Share, name: str, ranks: RankGroup) -> bool:
    """All ranks. Of more than a million rows, the values are sampled by their hash, which keeps equal ones together."""
    stride = len(share.source) // _MOST_COMPARED + 1

    def local_values() -> list[np.ndarray] | None:
        parts = []
        for rows in share.chunks(share.rows):
            values = _column(share, name, rows)
            if values is None:
                return None
            values = values[np.isfinite(values)].astype(np.float64)
            if (values % 1).any() or len(np.unique(values)) < len(values):
                return None
            parts.append(values[hashed(values.view(np.int64), 0, stride) == 0])
        return parts

    def joined(first: list[np.ndarray] | None, second: list[np.ndarray] | None) -> list[np.ndarray] | None:
        return None if first is None or second is None else first + second

    parts = ranks.merged(local_values, joined)
    if not parts:
        return False
    values = np.concatenate(parts)
    return len(np.unique(values)) == len(values) >= _FEWEST_ROWS


def _column(share: Share, name: str, rows: Indices) -> np.ndarray | None:
    """The values of an input; None unless it is one number for each sample."""
    source, stored = share.source, share.source.as_stored()
    if isinstance(stored, ArraySource):
        array = stored.load(name)
        return np.ravel(array[rows]) if array.shape[1:] in ((), (1,)) else None
    if name not in source.feature_names or len(source.input_shape) > 1:
        return None
    return share.read(rows)[0][:, source.feature_names.index(name)]


def notes_on_ids(share: Share, categories: Collection[str]) -> list[str]:
    """A note on inputs that are named like an id, or are whole numbers that rise through this rank's first rows."""
    source = share.source
    if source.column_use is None:
        return []
    rising = set()
    if source.columns and len(source.input_shape) == 1 and len(share.rows) >= _FEWEST_ROWS:
        values, _ = share.read(share.rows[:MOST_ROWS])
        is_rising = (values[1:] > values[:-1]).all(0) & (values == np.floor(values)).all(0)
        rising = {name for name, rises in zip(source.feature_names, is_rising, strict=True) if rises}
    ids = [name for name in source.column_use.inputs if name in rising or _ID_NAME.fullmatch(name)]
    ids = [json.dumps(name, ensure_ascii=False) for name in ids if name not in categories][:_MOST_NAMED]
    if not ids:
        return []
    return [
        warning(
            "input-is-id",
            f"{source.name}: the input {ids[0]} looks like an id, which can give the target away and make scores too "
            f"good; data.ignore = [{shown(ids)}] leaves it out",
        )
    ]
