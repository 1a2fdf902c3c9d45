"""Parses plain records of a CSV file with Arrow, which is many times faster than Python."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Mapping
from typing import Any


def parse_plain(text: bytes, width: int, types: Mapping[int, str], delimiter: str, **values: Any) -> Any:
    """A record batch with the columns of these places and types, named by their places. `values`: `ConvertOptions`.

    None if the records need a closer look, or if Arrow is not installed.
    """
    try:
        from pyarrow import ArrowException, BufferOutputStream, csv
    except ImportError:
        return None
    if b" " in text and (delimiter == " " or b' "' in text):
        return None  # Arrow keeps the spaces before a value, and then its quotes
    if text.startswith(BOM_UTF8) or b"\0" in text or (b"\r" in text and re.search(rb"\r[^\n]", text)):
        return None  # Python's parser reads these differently
    columns = {str(place): kind for place, kind in types.items()}
    try:
        copy = BufferOutputStream()  # a thread of Arrow frees it, which must not need Python while that exits
        copy.write(text)
        buffer = copy.getvalue()
        return csv.open_csv(  # unlike `read_csv`, it leaves the handlers of signals alone
            buffer,
            csv.ReadOptions(column_names=[*map(str, range(width))], use_threads=False, block_size=buffer.size + 1),
            csv.ParseOptions(delimiter=delimiter, newlines_in_values=b'"' in text),
            csv.ConvertOptions(column_types=columns, include_columns=[*columns], **values),
        ).read_next_batch()
    except (ArrowException, OverflowError, StopIteration):
        return None
