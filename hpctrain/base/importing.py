"""Large imports without garbage collection, which takes about a tenth of their time and finds next to nothing."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """Context for the imports of a starting process. No object that exists at its end is ever collected as a cycle."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # each full collection would visit all these objects, and after a fork copy their pages
        if was_enabled:
            gc.enable()
