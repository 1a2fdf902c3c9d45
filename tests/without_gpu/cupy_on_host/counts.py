"""What a GPU would have done."""

import ctypes
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field

LAUNCHES = Counter()  # by the name of the kernel, with products, copies and fills
WAITS = Counter()
MOVED = (ctypes.c_long * 2)()  # bytes that kernels have read or written; those that lie 32 bytes or more apart
BLOCK_BYTES = Counter()  # by the name of the kernel: the most bytes for each block of threads in any launch


@dataclass
class Counts:
    launches: Counter = field(default_factory=Counter)
    waits: int = 0
    num_bytes: int = 0
    scattered_bytes: int = 0


@contextmanager
def counted():
    """The counts of the block, once it has ended."""
    counts, launches, waits, moved = Counts(), LAUNCHES.copy(), WAITS.total(), [*MOVED]
    yield counts
    counts.launches, counts.waits = LAUNCHES - launches, WAITS.total() - waits
    counts.num_bytes, counts.scattered_bytes = (now - before for now, before in zip(MOVED, moved, strict=True))
