"""Groups of values for the `used_with` of settings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

TABLES = ("csv", "parquet")
ARRAYS = ("npy", "hdf5")
TOKENS = ("text", "stdlib", "functions")
NUMBERS = (*TABLES, *ARRAYS, "idx", "cifar", "images", "digits", "burgers")
FIELDS = ("fields", "ocean")

TEXT_TASKS = ("causal_lm", "masked_lm", "seq2seq", "text_classification", "token_classification")
TUNING_TASKS = (*TEXT_TASKS, "image_classification")


def at_least(smallest: int) -> range:
    """All whole numbers from this one."""
    return range(smallest, 2**62)


def built_in(*kinds: str) -> Mapping[str, Sequence[Any]]:
    """The condition for a setting of these built-in models."""
    return {"model.factory": ("",), "model.kind": kinds}
