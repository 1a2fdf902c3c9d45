"""manifest.json of a checkpoint.

format 1    only whole arrays, in one file for each kind. Each file lists its "tensors"
format 2    a tensor may be a part of an array, with "name", "global_shape" and "starts"
format 3    "arrays" and "cuts" replace those lists. Formats 4 to 8 are variants of it: see `checkpoint/manifest.py`
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

READ_FORMATS = (1, 2, 3, 4, 5, 6, 7, 8)
FORMATS_WITH_HEAD = READ_FORMATS[2:]


def migrated(stored: Mapping[str, Any], files_by_kind: Mapping[str, Sequence[str]]) -> Mapping[str, Any]:
    """The manifest with "arrays" and "cuts". Damaged content raises the errors of Python's containers and numbers.

    Its files keep their "tensors", because they may hold tensors that belong to no array.
    """
    if stored["format"] >= 3:
        return stored
    cuts: dict[str, dict[str, Any]] = {}
    for kind, files in files_by_kind.items():
        for number, file in enumerate(files):
            for key, tensor in stored["files"][file]["tensors"].items():
                shape = tensor.get("global_shape", tensor["shape"])
                spans = zip(tensor.get("starts", [0] * len(shape)), tensor["shape"], strict=True)
                empty = {"dtype": tensor["dtype"], "shape": shape, "parts": []}
                cut = cuts.setdefault(f"{kind}/{tensor.get('name', key)}", empty)
                if (cut["dtype"], cut["shape"]) == (tensor["dtype"], shape):  # unused names of tied weights may differ
                    cut["parts"].append([number, *(edge for at, length in spans for edge in (at, at + length))])
    arrays = {name: number for number, name in enumerate(cuts)}
    return {**stored, "format": 3, "arrays": arrays, "cuts": [*cuts.values()]}
