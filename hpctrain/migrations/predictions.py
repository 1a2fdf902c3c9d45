"""_predictions.json.

format 1    up to 0.7.0 it has no `code`, and its parts may have been read with a guessed encoding

A migration adds `guessed`, which is never written: as in `job.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The record with all entries that it has today."""
    has_guessed = "code" not in stored and "data.encoding=" not in str(stored.get("options"))
    return {"code": {}, **stored, "guessed": ["data.encoding"] if has_guessed else []}
