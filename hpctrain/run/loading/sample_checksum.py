"""A checksum of samples, by which ranks, workers and continued runs see whether they read the same ones."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any
from zlib import crc32

import numpy as np

_LOCATIONS = ("__url__", "__local_path__")  # of WebDataset's files, which may differ between nodes
_DEEPEST = 8


def checksum(value: Any, before: int = 0, depth: int = 0) -> int:
    """Of the numbers and texts in `value`: the same in every process. Other things do not count."""
    torch = sys.modules.get("torch")
    if torch and isinstance(value, torch.Tensor):
        dense = value.detach() if value.layout == torch.strided else value.detach().to_dense()
        flat = dense.cpu().resolve_conj().reshape(-1)
        flat = flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)
        return crc32(flat.view(torch.uint8).numpy().data, before) if len(flat) else before
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        value = value.tolist()
    if isinstance(value, bytes | bytearray):
        return crc32(value, before)
    if isinstance(value, str | int | float):
        return crc32(repr(value).encode(), before)
    if hasattr(type(value), "tobytes"):  # arrays, and the images of PIL
        return crc32(value.tobytes(), before)
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str) if key not in _LOCATIONS]
    elif not isinstance(value, list | tuple):
        slots = [getattr(value, name, None) for name in getattr(type(value), "__slots__", ())]
        value = [] if callable(value) and not hasattr(value, "keys") else [*slots, getattr(value, "__dict__", ())]
    for item in value if depth < _DEEPEST else ():
        before = checksum(item, before, depth + 1)
    return before
