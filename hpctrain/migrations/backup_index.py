"""index.json of a backup. It is written in the lowest format that holds it, so that older releases can restore it.

format 1    checkpoints and the files of the run
format 2    adds "identity" and "shared_step"
format 3    adds "bases"
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FORMAT = 3
READ_FORMATS = (1, 2, FORMAT)


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The index in the newest format."""
    return {"identity": "", "shared_step": None, "bases": [], **stored, "format": FORMAT}


def in_lowest_format(index: Mapping[str, Any]) -> dict[str, Any]:
    """The content of index.json, without its checksum, for all fields of an index."""
    lacking = [name for name in ("wrapped_key", "bases") if not index[name]]
    fields = {name: value for name, value in index.items() if name not in lacking}
    return {"format": FORMAT if index["bases"] else 2, **fields}
