"""Large imports without garbage collection, which takes about a tenth of their time and finds next to nothing."""

from __future__ import annotations

import atexit
import gc
import sys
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
        atexit.unregister(_unfreeze_for_triton)
        atexit.register(_unfreeze_for_triton)


def _unfreeze_for_triton() -> None:
    """Triton, which comes with torch for GPUs, prints its objects as leaks if the exit does not collect them."""
    if "triton" in sys.modules:
        gc.unfreeze()
