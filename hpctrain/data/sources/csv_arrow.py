"""Parses plain records of a CSV file with Arrow, which is many times faster than Python."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def parse_plain(text: bytes, width: int, types: Mapping[int, str], delimiter: str, decimal: str, encoding: str) -> Any:
    """A table with the columns of these places and types; each is named by its place.

    None if the records need a closer look, or if Arrow is not installed.
    """
    try:
        from pyarrow import ArrowInvalid, csv, py_buffer
    except ImportError:
        return None
    if b" " in text and (text.startswith(b" ") or b"\n " in text or f"{delimiter} ".encode() in text):
        return None  # Arrow does not skip the spaces before a value
    columns = {str(place): kind for place, kind in types.items()}
    try:
        return csv.read_csv(
            py_buffer(text),
            csv.ReadOptions(column_names=[*map(str, range(width))], use_threads=False, encoding=encoding),
            csv.ParseOptions(delimiter=delimiter, newlines_in_values=b'"' in text),
            csv.ConvertOptions(
                column_types=columns, include_columns=[*columns], null_values=["", "NA"], decimal_point=decimal
            ),
        )
    except (ArrowInvalid, UnicodeError):
        return None
