"""The entry "canary" of a checkpoint's state. Built-in models still write format 2.

format 1    lacks "annealed" and "inputs". For a user's code it has other kinds of samples
format 2    for a user's code, "given" and "patterns" are of the first four samples, of which the model got two
format 3    the same, but the model may have got one sample
format 4    "given" is of the samples that the model got, and "trained" has the patterns
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FORMAT = 4
READ_FORMATS = (1, 2, 3, FORMAT)


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The entry with today's keys. Sketches cannot be converted, so "has_four_samples" says how to repeat them."""
    trained = {**stored, "ids": [0, 1, 2, 3], "epoch": 0, "indices": None}
    return {"inputs": {}, "trained": trained, **stored, "has_four_samples": stored["format"] < FORMAT}
