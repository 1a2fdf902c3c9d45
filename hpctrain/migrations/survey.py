"""survey.json.gz, whose findings are stored under a digest of the settings with which the data were read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def stored_conditions(settings: Mapping[str, Any], source: str) -> dict[str, Any]:
    """The settings of the data that differ from their defaults, named as every release has put them into the digest."""
    conditions = dict(settings)
    readers = conditions.pop("earlier_readers", ())
    conditions |= {f"legacy_{reader}": True for reader in ("netcdf", "records") if reader in readers}
    if conditions.get("normalize_targets") == "none":  # the default up to 0.7.0
        del conditions["normalize_targets"]
    # The findings of 0.3.0 name neither of these, and those of 0.4.0 only the first. They hold only for their readers.
    if "files" not in readers and source in ("csv", "images"):
        conditions["legacy_files"] = "listing" if "listing" in readers else False
    if "reading" not in readers and source in ("csv", "images", "fields"):
        conditions["legacy_reading"] = False
    return conditions
