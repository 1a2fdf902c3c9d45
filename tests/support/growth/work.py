"""Counts what one rank does for its batches, at a fixed local batch, in a world whose other ranks do not exist."""

from __future__ import annotations

import sys
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any

import hpctrain

_PACKAGE = str(Path(hpctrain.__file__).parent)
NUM_STEPS = 4
_MEMORY_NOISE = 30_000

COUNTS: Counter[str] = Counter()
"""Data sets and functions of the cases add their own measures."""

# By function: the measure, and the argument whose length counts; without one, the call counts.
_WATCHED = {
    "FeistelPermutation._permuted": ("ids", "numbers"),
    "RowRange._at": ("ids", "positions"),
    "ChunkOrder.at": ("ids", "positions"),
    "TokenRows.__getitem__": ("samples", ""),
    "FieldWindows.__getitem__": ("samples", ""),
}


def _trace(frame: FrameType, event: str, _: Any) -> Callable[..., Any] | None:
    if not frame.f_code.co_filename.startswith(_PACKAGE):
        return None
    if event in ("call", "line"):
        COUNTS[f"Python {event}s"] += 1
    if event == "call" and frame.f_code.co_qualname in _WATCHED:
        measure, argument = _WATCHED[frame.f_code.co_qualname]
        COUNTS[measure] += len(frame.f_locals[argument]) if argument else 1
    return _trace


def work_of(batches: Any, num_skipped: int = 1) -> Counter[str]:
    """Count some steps after the first, which prepares the epoch. "memory" shows the arrays that NumPy works on."""
    with closing(batches):
        assert len([*islice(batches, num_skipped)]) == num_skipped
        COUNTS.clear()
        earlier_trace = sys.gettrace()
        tracemalloc.start()
        sys.settrace(_trace)
        try:
            for _ in range(NUM_STEPS):
                next(batches)
            COUNTS["memory"] = tracemalloc.get_traced_memory()[1]
        finally:
            sys.settrace(earlier_trace)
            tracemalloc.stop()
    return COUNTS.copy()


def growing(of_few: Counter[str], of_many: Counter[str]) -> Iterator[str]:
    """The measures that have more than doubled. Ranks differ by chance, as in the rows of a table that they hold."""
    for measure, number in of_many.items():
        if number > 2 * of_few[measure] + (_MEMORY_NOISE if measure == "memory" else 0):
            yield measure
