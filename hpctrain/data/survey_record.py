"""The file survey.json.gz of a run: what was found by reading all its data, so that a resume need not read them.

    {"format": 1, "files": {digest: [stamp, identity]}, "findings": {name and digest: value}}

The digest of a finding covers the identity of its files and all else that it depends on. So a record that is outdated,
damaged or lost only costs a survey. Values are JSON, in which an object with one key stands for each other type. The
fields of recorded classes are part of the format, and so is their meaning.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import zlib
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import astuple, dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np

from hpctrain.base.formatting import listed
from hpctrain.base.notes import WARNING, Note, warning
from hpctrain.data.file_stamps import FileStamp, stamp_files
from hpctrain.data.sources.files import Place, place_of
from hpctrain.layout.rank_group import RankGroup
from hpctrain.migrations.survey import stored_conditions

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

T = TypeVar("T")

FORMAT = 1
MOST_BYTES = 64 * 2**20
"""Of the JSON. Findings that do not fit are left out."""
FEWEST_BYTES = 256 * 2**10
"""Smaller data are surveyed at each start, which notices every change and costs nothing."""
_BYTES_PER_FILE = 4096  # opening a file costs as much as reading these
_GZIP_WINDOW = 16 + zlib.MAX_WBITS  # selects the header and checksum of gzip
_DAMAGE = (zlib.error, ValueError, TypeError, LookupError, AttributeError, RecursionError)
_CURRENT: ContextVar[SurveyRecord | None] = ContextVar("survey_record", default=None)


class SurveyRecord:
    """The findings of an earlier start, which are the same on every rank, and those that this start uses."""

    def __init__(self, content: bytes = b"", path: Path | None = None, staged: Sequence[Path] = ()) -> None:
        """`content`, `path`: of the file, if there is one. `staged`: the folders of staged copies."""
        self._path, self._staged = path, staged
        self._earlier_files, self._earlier_findings = _parse(content)
        self._files: dict[str, tuple[FileStamp, str]] = {}
        self._findings: dict[str, Any] = {}
        self._num_bytes = 0
        self._trusted: dict[str, FileStamp] = {}  # the files whose findings were recalled
        self._known_paths: set[str] = set()  # those whose stamp is in the record
        self._other_paths: set[str] = set()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Context in which data are opened."""
        outer = _CURRENT.get()
        _CURRENT.set(self)
        try:
            yield
        finally:
            _CURRENT.set(outer)

    def content(self) -> bytes:
        """The new content of the file; empty if there is nothing to record."""
        if not self._findings:
            return b""
        files = {digest: (astuple(stamp), identity) for digest, (stamp, identity) in self._files.items()}
        text = json.dumps({"format": FORMAT, "files": files, "findings": self._findings})
        return gzip.compress(text.encode(), compresslevel=1, mtime=0)

    def notes(self) -> tuple[str, ...]:
        """What was checked in place of a survey, if anything."""
        unchanged = sorted(self._known_paths - self._other_paths)
        if not (self._trusted and unchanged):
            return ()
        data = f"the data in {listed([str(place_of(path)) for path in unchanged])}" if self._other_paths else "the data"
        stamps = self._trusted.values()
        checked = "names, sizes, times" if all(stamp.has_times for stamp in stamps) else "names, sizes"
        return (
            f"{data} count as unchanged: checked are only {checked} and a few bytes of their files. To check more, "
            f"delete {self._path}",
        )

    def identify(self, files: Sequence[Iterable[Place]], paths: Sequence[str], ranks: RankGroup) -> RecordedFindings:
        """See `findings_about`."""

        def stamp_if_possible() -> FileStamp | None:
            with suppress(OSError):  # whoever reads the files reports it
                return stamp_files(files, paths, self._staged)
            return None

        stamp = ranks.once(stamp_if_possible)
        if stamp is None or stamp.num_bytes + _BYTES_PER_FILE * stamp.num_files < FEWEST_BYTES:
            self._other_paths.update(paths)
            return UNRECORDED
        earlier, identity = self._earlier_files.get(stamp.content, (None, ""))
        if earlier is None or stamp.is_edit_of(earlier):
            identity = _digest(astuple(stamp))
            self._other_paths.update(paths)
        else:
            self._known_paths.update(paths)
        self._files[stamp.content] = stamp, identity
        return RecordedFindings(self, stamp, identity)

    def get(self, key: str, stamp: FileStamp, find: Callable[[], T], types: Sequence[type]) -> T:
        """See `RecordedFindings.get`."""
        if key in self._earlier_findings:
            with suppress(*_DAMAGE):
                value = _decode(self._earlier_findings[key], {kind.__name__: kind for kind in types})
                self._keep(key, self._earlier_findings[key])
                self._trusted[stamp.content] = stamp
                return cast(T, value)
        value = find()
        self._keep(key, _encode(value))
        return value

    def _keep(self, key: str, encoded: Any) -> None:
        num_bytes = len(json.dumps({key: encoded}))
        if self._num_bytes + num_bytes < MOST_BYTES:
            self._findings[key] = encoded
            self._num_bytes += num_bytes


@dataclass(frozen=True)
class RecordedFindings:
    """The part of a record that is about some files, read in a certain way."""

    record: SurveyRecord | None = None
    stamp: FileStamp | None = None
    digest: str = ""

    def given(self, *conditions: Any) -> RecordedFindings:
        """The findings that also depend on these values, which must be the same on all ranks."""
        return replace(self, digest=_digest([self.digest, conditions])) if self.record else self

    def get(self, name: str, find: Callable[[], T], *types: type) -> T:
        """The recorded value, or else the result of `find`, which all ranks call or none. `types`: its dataclasses."""
        if self.record is None or self.stamp is None:
            return find()
        return self.record.get(f"{name} {self.digest}", self.stamp, find, types)


UNRECORDED = RecordedFindings()
"""Finds everything anew."""


def findings_about(
    files: Sequence[Iterable[Place]] | None, paths: Sequence[str], settings: Data, ranks: RankGroup
) -> RecordedFindings:
    """Those of the record in use about the files at or beside `paths`. All ranks; only rank 0 looks at the files.

    `files`: those of each source; None if they are not known.
    """
    record = _CURRENT.get()
    if record is None or not ranks.once(lambda: files is not None):
        return UNRECORDED
    # The paths are among the keys that are left out: what they lead to is in the stamp.
    changed = settings.model_dump(mode="json", exclude=settings.keys_outside_survey(), exclude_defaults=True)
    conditions = stored_conditions(changed, settings.source)
    return record.identify(files or (), [path for path in paths if path], ranks).given(sorted(conditions.items()))


def _parse(content: bytes) -> tuple[dict[str, tuple[FileStamp, str]], dict[str, Any]]:
    stream = zlib.decompressobj(_GZIP_WINDOW)  # `gzip` would allocate the whole limit, even for an empty record
    with suppress(*_DAMAGE):
        stored = json.loads(stream.decompress(content, 2 * MOST_BYTES))
        if stream.eof and stored["format"] == FORMAT:
            files = {digest: (FileStamp(*stamp), str(name)) for digest, (stamp, name) in stored["files"].items()}
            return files, {**stored["findings"]}
    return {}, {}


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(_encode(value)).encode()).hexdigest()[:32]


def _encode(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return {"array": [value.dtype.str, [*value.shape], b64encode(value.tobytes()).decode()]}
    if isinstance(value, Note) and value.level == WARNING:
        return {"warning": [value.id, str(value)]}
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.dtype):
        return {"dtype": value.str}
    if is_dataclass(value):
        return {type(value).__name__: {field.name: _encode(getattr(value, field.name)) for field in fields(value)}}
    if isinstance(value, Mapping):
        pairs = [[_encode(key), _encode(entry)] for key, entry in value.items()]
        return {"counter" if isinstance(value, Counter) else "dict": pairs}
    if isinstance(value, tuple):
        return {"tuple": [*map(_encode, value)]}
    if isinstance(value, list):
        return [*map(_encode, value)]
    return value


def _decode(value: Any, types: Mapping[str, type]) -> Any:
    if isinstance(value, list):
        return [_decode(entry, types) for entry in value]
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "array":
        dtype, shape, data = content
        return np.frombuffer(b64decode(data), dtype).reshape(shape).copy()
    if kind == "warning":
        return warning(*content)
    if kind == "dtype":
        return np.dtype(content)
    if kind == "tuple":
        return tuple(_decode(content, types))
    if kind == "dict":
        return dict(_decode(content, types))
    if kind == "counter":
        return Counter(dict(_decode(content, types)))
    return types[kind](**{name: _decode(entry, types) for name, entry in content.items()})
