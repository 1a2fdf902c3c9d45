"""Opens files of which only small pieces are read, such as a header."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any, cast

_BUFFER_BYTES = 4 * 2**10  # from Python 3.14 the default is 128 KiB, which each small read would fetch


def open_for_small_reads(path: Any) -> io.BufferedReader:
    """`path` is a `Path`, or a file of a store, whose `open` chooses the buffer itself."""
    return cast(io.BufferedReader, path.open("rb", _BUFFER_BYTES) if isinstance(path, Path) else path.open("rb"))
