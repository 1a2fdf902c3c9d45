"""`run.compat`, or HPCTRAIN_COMPAT: a program keeps the meanings that it had with version 0.1.0 or 0.2.0.

docs/compatibility.md lists them. Those of 0.1 include those of 0.2. What is no default of a setting asks the section:
`Run.compat` for both releases, and `Run.has_old_meanings` for 0.1 alone. Results that were wrong stay corrected.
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
    if value_of("run.compat") == OLD_RELEASE:
        return _defaults_of_0_2(value_of) | _defaults_of_0_1(value_of)
    return _defaults_of_0_2(value_of) if value_of("run.compat") == "0.2" else {}


def _defaults_of_0_2(value_of: Callable[[str], Any]) -> dict[str, Any]:
    defaults: dict[str, Any] = {"checkpoint.canary": False}
    source = "" if value_of("task.kind") else value_of("data.source")
    if source == "csv":
        defaults["data.missing_marks"] = "everywhere"  # right for the files of R, and notes name what is lost
    if source == "images":
        defaults["data.legacy_files"] = "listing"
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
