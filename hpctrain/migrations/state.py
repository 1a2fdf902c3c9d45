"""state.json of a checkpoint. It has no version: an entry is known to be old by its form, or by its own "format".

0.0.1 has no "data", and releases up to 0.1.0 have no "preparation". No migration can supply these, so their readers
work them out from the run's files: see `data/first_release.py` and `train/weights_origin.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The state as this version would have written it, as far as that is known. `stored` stays unchanged."""
    state = dict(stored)

    # A job that was saved before one of these settings existed has behaved like this.
    if "samples" in state:
        for name, value in {"order": "sorted", "split": "random", "split_column": "", "drop_last": False}.items():
            state.setdefault(name, value)
    if state.get("order") == "chunks":
        state.setdefault("chunk_order", "lanes")

    if "trainer" in state:
        state.setdefault("trainer_epoch", 0)
        state.setdefault("epochs_done", state["trainer_epoch"])
        state.setdefault("doubts", [])

    # Format 1 has digests of samples that were read, which nothing can be compared with: lengths and indices remain.
    # The second data set of a task is its validation data.
    if state.get("sample_digests", {}).get("format") == 1:
        trainings: dict[str, list[Any]] = {
            number: [[length, indices, {}] for length, indices, _ in digests]
            for number, digests in state["sample_digests"]["trainings"].items()
        }
        state["sample_digests"] = {"format": 2, "trainings": trainings}
        if "samples" in state and len(trainings.get("0", ())) > 1:
            held = trainings["0"][1]
            state["validation_digest"] = {"format": 1, "held": held, "first_sample": {}, "is_constant": False}
    return state
