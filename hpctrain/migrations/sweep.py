"""sweep.json.

format 1    0.3.0 to 0.7.0. Only 0.7.0 wrote the key `defaults`
format 2    its runs have no run.compat and no data.legacy_*, unless those were swept

A migration may add `differences`, which is never written: notes on how further runs differ from the first ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.migrations.job import LOST_PARTITION, OTHER_ROWS, is_removed

FORMAT = 2
READ_FORMATS = (1, FORMAT)
MIXED_ROWS = f"in further runs, {OTHER_ROWS}. In those cases, repeat the whole sweep with another --out"


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The sweep in the newest format. Damaged content raises the errors of Python's containers."""
    return _to_format_2(stored) if stored.get("format", 1) == 1 else dict(stored)


def _without_defaults(settings: Mapping[str, Any], swept: Mapping[str, Any]) -> dict[str, Any]:
    """Runs are recognised by the settings that differ from their defaults, and some defaults have changed."""
    changed = {name: swept[name] for name in ("data.normalize_targets", "data.augment") if name in swept}
    if settings.get("task.kind") == "field_forecast":
        given = [*settings, *swept]
        if not any(name.startswith("data.bounds") for name in given):
            changed["data.bounds"] = "auto"
        if "model.wrap" not in given and "model.factory" not in given:
            changed["model.wrap"] = "true"
    today = {**settings, **changed}
    if today.get("data.augment") == "none":
        del today["data.augment"]
    return today


def _to_format_2(stored: Mapping[str, Any]) -> dict[str, Any]:
    # A swept value stays: without it, two runs would have the same settings.
    swept = {name for run in stored["runs"] for name in run["swept"]}
    partition_by_default = "false" if "defaults" in stored else "true"
    runs, had_ranges = [], False
    for run in stored["runs"]:
        settings = run["settings"]
        shares_table = settings.get("data.source") in ("csv", "parquet") and settings.get("--ranks-per-run", 1) > 1
        if shares_table and not settings.get("task.kind") and "data.partition" not in settings:
            had_ranges |= settings.get(LOST_PARTITION, partition_by_default) == "true"
        kept = {name: value for name, value in settings.items() if name in swept or not is_removed(name)}
        runs.append({**run, "settings": _without_defaults(kept, run["swept"])})
    return {"format": 2, "runs": runs, "differences": [MIXED_ROWS] if had_ranges else []}
