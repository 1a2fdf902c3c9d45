"""Where arrays begin in memory that several of them share."""

from __future__ import annotations

ALIGNMENT = 64
"""In bytes, as of torch's own tensors on a host. Another address can change the last bits of a matrix product."""


def aligned(num_bytes: int) -> int:
    """Round a length up, so that the next array is aligned too."""
    return num_bytes + -num_bytes % ALIGNMENT
