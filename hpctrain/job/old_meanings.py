"""`run.compat`, or HPCTRAIN_COMPAT: a program keeps the meanings that it had with an earlier release.

docs/compatibility.md lists them. Those of a release include those of later ones. What is no default of a setting asks
`BEFORE_0_3`, or `Run.has_old_meanings` for 0.1 alone. Results that were wrong stay corrected.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpctrain.job.sections.run import OLD_RELEASE

WAY_BACK = f"HPCTRAIN_COMPAT={OLD_RELEASE}"
NOTE = "run.compat={0} (HPCTRAIN_COMPAT={0}): the program has the meanings of version {0}.0"

_PROTECTING = ("run.compat", "run.private", "run.group", "privacy.", "checkpoint.encryption", "checkpoint.key_")


def old_defaults(value_of: Callable[[str], Any]) -> dict[str, Any]:
    """The defaults that `run.compat` changes. `value_of` gives a setting by its name, before validation."""
    defaults: dict[str, Any] = {}
    by_release = {
        "0.6": defaults_of_0_6,
        "0.5": defaults_of_0_6,
        "0.4": _defaults_of_0_4,
        "0.3": _defaults_of_0_3,
        "0.2": _defaults_of_0_2,
        "0.1": _defaults_of_0_1,
    }
    for release, defaults_of in by_release.items():
        defaults |= defaults_of(value_of)
        if value_of("run.compat") == release:
            return defaults
    return {}


def defaults_of_0_6(value_of: Callable[[str], Any]) -> dict[str, Any]:
    """The defaults that differ between 0.6.0 and 0.7.0."""
    defaults: dict[str, Any] = {"run.kernels": "torch"}
    if value_of("data.source") in ("csv", "parquet") and not value_of("task.kind"):
        defaults["data.legacy_partition"] = True
    return defaults


def _defaults_of_0_4(value_of: Callable[[str], Any]) -> dict[str, Any]:
    reads_images = value_of("data.source") == "images" or value_of("task.kind") == "image_classification"
    return {"data.legacy_reading": True} if reads_images else {}


def _defaults_of_0_3(value_of: Callable[[str], Any]) -> dict[str, Any]:
    reads_images = value_of("data.source") == "images" and not value_of("task.kind")
    return {"data.legacy_files": "listing"} if reads_images else {}


def _defaults_of_0_2(value_of: Callable[[str], Any]) -> dict[str, Any]:
    defaults: dict[str, Any] = {"checkpoint.canary": False}
    source = "" if value_of("task.kind") else value_of("data.source")
    if source == "csv":
        defaults["data.missing_marks"] = "everywhere"  # right for the files of R, and notes name what is lost
    if source in ("hdf5", "npy"):
        defaults["data.other_regions"] = "accept"
    return defaults


def _defaults_of_0_1(value_of: Callable[[str], Any]) -> dict[str, Any]:
    defaults: dict[str, Any] = {"run.match_by_order": True, "training.dropout_masks": "by_sample"}
    if value_of("task.kind") == "causal_lm":
        defaults["training.levers"] = []
    if value_of("task.kind") == "text_classification":
        defaults["training.loss"] = "cross_entropy"
    if value_of("privacy.noise") or value_of("privacy.epsilon"):
        defaults["privacy.public_holdout"] = True
    return defaults


def is_kept_by_old_script(name: str) -> bool:
    """Whether a resumed script takes this setting from its record. With 0.1.0 it took none."""
    return name.startswith(_PROTECTING)
