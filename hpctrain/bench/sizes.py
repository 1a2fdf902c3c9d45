"""Sizes on the command line: 4, 64K, 1.5M; 4:256M for every power of two from 4 to 256M."""

from __future__ import annotations

import re

from hpctrain.errors import InputError
from hpctrain.job.limits import FLAGS

_UNITS = {"": 1, "K": 2**10, "M": 2**20, "G": 2**30}


def parse_sizes(text: str, itemsize: int = 4) -> tuple[int, ...]:
    """The sizes in "4:256M" (doubled from the first up to the last) or "4,64K,1M", rising.

    Raises InputError for invalid text, and for a size that is not a multiple of `itemsize` bytes.
    """
    if ":" in text:
        first, _, last = text.partition(":")
        low, high = _bytes(first), _bytes(last)
        sizes = {low << step for step in range(64) if low << step <= high}
    else:
        sizes = {_bytes(part) for part in text.split(",")}
    if not sizes:
        raise InputError(f'--sizes "{text}": the first size is larger than the last')
    for size in sizes:
        if size % itemsize:
            raise InputError(f"--sizes: {size} bytes is not a multiple of the element size, {itemsize} bytes")
    return tuple(sorted(sizes))


def _bytes(text: str) -> int:
    found = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMG]?)(?:i?B)?", text.strip(), re.IGNORECASE)
    number = float(found[1]) * _UNITS[found[2].upper()] if found else 0
    if not 1 <= number <= FLAGS["--sizes"] or number % 1:
        raise InputError(
            f'--sizes: "{text}" is not a number of bytes: write 4, 64K, 1M, or several sizes as 4:256M or 4,64K,1M'
        )
    return int(number)
