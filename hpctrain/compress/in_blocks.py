"""Divides numbers into blocks with one scale each."""

from __future__ import annotations

from typing import Any

from hpctrain.arrays.portable import zeros


def num_blocks(length: int, block: int) -> int:
    """Number of blocks of `block` numbers for `length` numbers; the last may be shorter."""
    return -(-length // block)


def in_blocks(values: Any, block: int) -> Any:
    """1-D values of any dtype as (num_blocks, block), padded with zeros.

    A copy only if padding is needed.
    """
    rows = num_blocks(len(values), block)
    if len(values) == rows * block:
        return values.reshape(rows, block)
    padded = zeros(values, (rows, block))
    padded.reshape(-1)[: len(values)] = values
    return padded
