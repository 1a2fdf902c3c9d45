"""Unlabelled records as a data set. They are read in their order, so they need neither an index nor a cache."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from hpctrain.data.sources.names import shown
from hpctrain.errors import DataError
from hpctrain.pretrained.records import CorpusRecord

_PLAIN_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_RECORDS_AT_ONCE = 1024


@dataclass(frozen=True)
class RecordSurvey:
    """The number of records, a digest of their content, and Arrow's type for each field that is kept."""

    length: int
    digest: str
    types: dict[str, Any]


@dataclass(frozen=True)
class RecordFiles:
    """The records at a path.

    Attributes:
        blocks: reads them from the start.
        has_only_texts: whether numbers are stored as texts too, as in CSV.
        always_kept: fields that are written beside all predictions.
    """

    path: str
    blocks: Callable[[], Iterator[list[CorpusRecord]]]
    has_only_texts: bool = False
    always_kept: tuple[str, ...] = ()

    def survey(self, kept: Sequence[str]) -> RecordSurvey:
        """Read all records once. Raises DataError if there are none, or if no record has a field of `kept`."""
        import pyarrow as pa

        length = 0
        digest = hashlib.sha256()
        types = dict.fromkeys(kept, pa.null())
        names: set[str] = set()
        records = chain.from_iterable(self.blocks())
        while block := [record.fields() for record in islice(records, _RECORDS_AT_ONCE)]:
            length += len(block)
            digest.update(ascii(block).encode())
            names.update(*block)
            for name in kept:
                types[name] = self._common_type(types[name], [fields.get(name) for fields in block])
        if not length:
            raise DataError(f"{self.path} has no samples")
        if missing := [name for name in kept if name not in names]:
            raise DataError(f'--keep has "{missing[0]}", but the fields of {self.path} are {shown(sorted(names))}')
        if reals := [name for name in kept if "double" in str(types[name])]:
            for record in chain.from_iterable(self.blocks()):
                fields = record.fields()
                types |= {name: pa.string() for name in reals if _is_changed(fields.get(name), types[name])}
        return RecordSurvey(length, digest.hexdigest()[:16], types)

    def _common_type(self, before: Any, values: list[Any]) -> Any:
        """Values that have no common type are kept as texts."""
        import pyarrow as pa

        if self.has_only_texts and all(value is None or _PLAIN_INTEGER.fullmatch(value) for value in values):
            values = [0]
        try:
            schemas = [pa.schema({"field": kind}) for kind in (before, pa.array(values).type)]
            return pa.unify_schemas(schemas, promote_options="permissive").types[0]
        except (pa.ArrowException, OverflowError, UnicodeError):
            return pa.string()

    def column(self, records: Sequence[CorpusRecord], name: str, kind: Any) -> Any:
        """Return a field of these records as an array of Arrow, with the type that `survey` has found."""
        import pyarrow as pa

        values = [record.fields().get(name) for record in records]
        if kind == pa.string() or self.has_only_texts:
            return pa.array(map(_as_text, values), pa.string()).cast(kind)
        return pa.array(values, kind)


def _is_changed(value: Any, kind: Any) -> bool:
    """Whether this type would turn a truth value, or an integer with too many digits, into a real number."""
    if kind == "string":
        return False
    if isinstance(value, dict):
        return any(_is_changed(entry, kind.field(key).type) for key, entry in value.items())
    if isinstance(value, list):
        return any(_is_changed(entry, kind.value_type) for entry in value)
    return kind == "double" and isinstance(value, int) and (isinstance(value, bool) or abs(value) > 2**53)


def _as_text(value: Any) -> bytes | None:
    if value is None:
        return None
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return text.encode(errors="backslashreplace")  # JSON may hold half of an emoji, and a file name any bytes


class RecordCursor:
    """A map-style data set that is fast if its indices ascend."""

    def __init__(self, files: RecordFiles, length: int) -> None:
        self._files = files
        self._length = length
        self._records: Iterator[CorpusRecord] = iter(())
        self._position = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> CorpusRecord:
        if index < self._position:
            self._records = chain.from_iterable(self._files.blocks())
            self._position = 0
        record = next(islice(self._records, index - self._position, None), None)
        if record is None:
            raise DataError(f"{self._files.path} has become shorter while it was read")
        self._position = index + 1
        return record
