"""Notices inputs that identify samples. In a table that is sorted by its target, they give the answer away."""

from __future__ import annotations

import json
import re
from collections.abc import Collection

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.data.share import Share
from hpctrain.data.sources.names import shown

_ID_NAME = re.compile(r"(?i:(.*[ _.-])?(id|uid|uuid)|id[ _.-].*|index|idx|row_?(number|num|id))|.*[a-z](Id|ID)")
_FEWEST_ROWS, MOST_ROWS = 20, 200
_MOST_NAMED = 5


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
