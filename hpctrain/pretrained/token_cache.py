"""The cache of tokenised corpora: all ranks fill an entry together, once, and read it by memory map.

An entry is a folder whose name is a hash of the format, the content of the files, the tokenizer and the settings. It is
written under another name, and renamed when it is complete: so it needs no lock, and a killed job leaves none.

tokens.int32   the tokens of all records; ~token for one that is not predicted
ends.int64     where each record ends
labels.int32   the label of each record, or of each token, if they have one
index.json     format, classes, the parts of records that are not used, counts of tokens, and a checksum of these files
learned.int32  how many tokens of each record are predicted; it only saves reading, and an entry may lack it

If the data or the run are encrypted, so are these files and all temporary ones, and the name is a keyed hash.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import shutil
import socket
import tempfile
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from operator import add
from pathlib import Path
from typing import Any, BinaryIO
from zlib import crc32

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import why_not_written
from hpctrain.data.partition import unit_bounds
from hpctrain.data.share import UNEVEN
from hpctrain.data.sources.files import Place, num_bytes
from hpctrain.data.survey_record import UNRECORDED, RecordedFindings
from hpctrain.errors import AuthenticationError, EnvironmentProblem
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.records import CorpusRecord, reading
from hpctrain.security.array import EncryptedArray
from hpctrain.security.cipher import SecretKey
from hpctrain.security.keyring import Keyring

FORMAT = 1
_FILES = ("tokens.int32", "ends.int64", "labels.int32")
_LEARNED = "learned.int32"
_HASHED_BYTES = 2**25  # at once, by one rank
_ABANDONED_SECONDS = 86_400
_SEALED = ("secret of an entry",)

Encode = Callable[[list[CorpusRecord]], tuple[list[Any], list[str]]]
"""The tokens of each record of a block, and their labels, if any."""


def _open(path: Path, secret: SecretKey | None) -> BinaryIO:
    return secret.reader(path.open("rb"), [path.name], path) if secret else path.open("rb")


@contextmanager
def _create(path: Path, secret: SecretKey | None, *, syncs: bool = True) -> Iterator[Any]:
    with path.open("wb") as file:
        writer = secret.writer(file.write, [path.name]) if secret else None
        yield writer or file
        if writer:
            writer.finish()
        if syncs:
            file.flush()
            os.fsync(file.fileno())


class Corpus:
    """An entry of the cache.

    Attributes:
        findings: what the run has recorded of it.
    """

    findings = UNRECORDED

    def __init__(self, folder: Path, secret: SecretKey | None) -> None:
        self._folder, self._secret, index = afresh(folder), secret, {}
        with (
            suppress(OSError, ValueError, TypeError, AuthenticationError),
            _open(folder / "index.json", secret) as file,
        ):
            index = dict(json.load(file))
        self.classes: list[str] = index.get("classes", [])
        self.unused: dict[str, int] = index.get("unused", {})
        self.counts: dict[str, int] = index.get("counts", {})
        self.checksum: int = index.get("checksum", 0)
        self.num_learned: int | None = index.get("learned")
        self._learned_bytes = index.get("learned_bytes")
        try:
            self.is_whole = [(folder / name).stat().st_size for name in _FILES] == index.get("bytes")
        except OSError:
            self.is_whole = False

    def __reduce__(self) -> tuple[Any, ...]:
        return Corpus, (self._folder, self._secret)  # a spawned worker maps the files itself

    @functools.cached_property
    def arrays(self) -> tuple[Any, ...]:
        """Tokens, ends and labels."""
        return tuple(self._array(self._folder / name) for name in _FILES)

    @functools.cached_property
    def learned(self) -> Any:
        """The number of predicted tokens of each record; None if the entry lacks them."""
        file = self._folder / _LEARNED
        return self._array(file) if file.exists() and file.stat().st_size == self._learned_bytes else None

    def _array(self, file: Path) -> Any:
        if self._secret:
            return EncryptedArray(functools.partial(_open, file, self._secret), file.suffix[1:])
        return np.memmap(file, file.suffix[1:], "r") if file.stat().st_size else np.empty(0, file.suffix[1:])

    def record(self, number: int) -> np.ndarray:
        """Its tokens."""
        tokens, ends, _ = self.arrays
        return np.asarray(tokens[ends[number - 1] if number else 0 : ends[number]])


def writable_cache(default: Path) -> Path:
    """Return `default`, or if that is read-only, a private folder in the working or the temporary directory."""
    if os.access(next(filter(os.path.exists, (default, *default.parents))), os.W_OK | os.X_OK):
        return default
    for parent in (os.getcwd, tempfile.gettempdir):
        with suppress(OSError):
            folder = Path(parent(), f".hpctrain-tokens-{os.geteuid()}")
            folder.mkdir(0o700, exist_ok=True)
            if folder.lstat().st_uid == os.geteuid() and os.access(folder, os.W_OK):
                return folder
    return default


def tokenised(
    files: Sequence[Place],
    blocks_of: Callable[[Sequence[Place]], Iterable[list[CorpusRecord]]],
    encode: Encode,
    *,
    key: Any,
    cache: Path,
    ranks: RankGroup,
    unused: Counter[str] | None = None,
    counts: Counter[str] | None = None,
    findings: RecordedFindings = UNRECORDED,
) -> Corpus:
    """The entry for these files, which is made if there is none. All ranks.

    `blocks_of`: reads some of the files; no block spans two.
    `key`: all else that the result of `encode` depends on, for JSON. Raises DataError and EnvironmentProblem.
    `unused`: where `encode` counts the records with each part that it leaves out. The entry keeps the sums.
    `counts`: the same for what `encode` finds out about tokens.
    `findings`: of these files. They are not read if the run has recorded the name of their entry.
    """
    cache_key = ranks.once(Keyring.current().cache_key)

    def locate(name: str, sealed: str) -> tuple[Path, SecretKey | None, bool]:
        secret = SecretKey(cache_key.unseal(bytes.fromhex(sealed), _SEALED, name)) if cache_key else None
        return cache / name, secret, ranks.once(lambda: Corpus(cache / name, secret).is_whole)

    name_entry = functools.cache(lambda: _name_entry(files, key, cache_key, ranks))
    conditions = ranks.once(lambda: json.dumps([FORMAT, key], default=str))
    key_check = cache_key.derive("record").secret.hex() if cache_key else ""
    folder, secret, is_whole = locate(*findings.given(conditions, key_check).get("token cache", name_entry))
    if not is_whole:  # runs share the cache, so only the content itself may name a new entry
        folder, secret, is_whole = locate(*name_entry())
    if not is_whole:
        partial = ranks.collect(lambda: cache if ranks.rank else _begin(cache))[0]
        try:
            ranks.each(lambda: _check_visible(afresh(partial).is_dir(), cache))
            runs = ranks.once(lambda: _runs_of_files(files, ranks.size))
            if runs:
                own = blocks_of(files[runs[ranks.rank] : runs[ranks.rank + 1]])
            else:
                own = islice(blocks_of(files), ranks.rank, None, ranks.size)
            parts = ranks.collect(lambda: _write_part(partial / f"part-{ranks.rank}", map(encode, own), secret))
            sums = {
                "unused": ranks.merged(lambda: Counter(unused), add),
                "counts": ranks.merged(lambda: Counter(counts), add),
            }
            publish = functools.partial(_publish, partial, parts, sums, folder, secret, is_dealt=not runs)
            ranks.each(lambda: None if ranks.rank else publish())
        finally:
            if ranks.rank == 0:
                shutil.rmtree(partial, ignore_errors=True)
    corpus = Corpus(folder, secret)
    corpus.findings = findings.given(folder.name, corpus.checksum)
    ranks.each(lambda: _check_visible(corpus.is_whole, cache))
    return corpus


def _name_entry(files: Sequence[Place], key: Any, cache_key: SecretKey | None, ranks: RankGroup) -> tuple[str, str]:
    """The name of the entry, and its secret, which is sealed because a run records both. All ranks read the files."""
    described, sealed = json.dumps([FORMAT, key, _content_hashes(files, ranks)], default=str), b""
    if cache_key:
        sealed = cache_key.seal(cache_key.derive("files", described).secret, _SEALED)
        described = cache_key.derive("name", described).secret.hex()
    return f"tokens-{FORMAT}-{hashlib.sha256(described.encode()).hexdigest()[:32]}", sealed.hex()


def _content_hashes(files: Sequence[Place], ranks: RankGroup) -> list[tuple[int, int, str]]:
    """Of each piece of each file; each rank reads some."""

    def pieces() -> Iterator[tuple[int, int]]:
        for number, file in enumerate(files):
            with reading(file):
                yield from ((number, start) for start in range(0, num_bytes(file), _HASHED_BYTES))

    def hashed(number: int, start: int) -> tuple[int, int, str]:
        with reading(files[number]), files[number].open("rb") as file:
            file.seek(start)
            return number, start, hashlib.sha256(file.read(_HASHED_BYTES)).hexdigest()

    own = ranks.once(lambda: [*pieces()])[ranks.rank :: ranks.size]
    found = ranks.collect(lambda: [hashed(*piece) for piece in own])
    return sorted(piece for of_rank in found for piece in of_rank)


def _runs_of_files(files: Sequence[Place], num_ranks: int) -> list[int]:
    """The first file of each rank, and the end; empty if whole files would divide the work unevenly."""
    sizes = []
    for file in files:
        with reading(file):
            sizes.append(num_bytes(file))
    bounds = unit_bounds(sizes, num_ranks)
    if np.diff(bounds).max() * num_ranks > UNEVEN * sum(sizes):
        return []
    return [*np.cumsum([0, *sizes]).searchsorted(bounds[:-1]).tolist(), len(files)]


def _begin(cache: Path) -> Path:
    """A new folder to write into. Those that killed jobs have left are removed."""
    for old in cache.glob("partial-*"):
        with suppress(OSError):
            if time.time() - max(path.stat().st_mtime for path in (old, *old.iterdir())) > _ABANDONED_SECONDS:
                shutil.rmtree(old)
    with _writing(partial := cache / f"partial-{uuid.uuid4().hex}"):
        partial.mkdir(parents=True)
    return partial


def _check_visible(is_visible: bool, cache: Path) -> None:
    if not is_visible:
        raise EnvironmentProblem(
            f"{socket.gethostname()} does not see what rank 0 has written to {cache}: set data.cache_dir to a folder "
            "that all nodes share"
        )


def _write_part(
    path: Path, encoded: Iterable[tuple[list[Any], list[str]]], secret: SecretKey | None
) -> tuple[int, set[str]]:
    """Returns the number of blocks, and the labels that occur."""
    num_blocks, found = 0, set[str]()
    with _writing(path), _create(path, secret, syncs=False) as file:
        for records, labels in encoded:
            np.save(file, np.concatenate([np.asarray(tokens, np.int32) for tokens in records]))
            np.save(file, np.array([*map(len, records)], np.int64))
            np.save(file, np.array(labels, np.str_))
            num_blocks += 1
            found.update(labels)
    return num_blocks, found


def _publish(
    partial: Path,
    parts: Sequence[tuple[int, set[str]]],
    sums: dict[str, Any],
    folder: Path,
    secret: SecretKey | None,
    *,
    is_dealt: bool,
) -> None:
    """Join the blocks in their order, so that the entry does not depend on the number of ranks.

    `is_dealt`: whether the ranks took the blocks in turn; else each has consecutive ones.
    """
    owners = np.repeat(np.arange(len(parts)), [num_blocks for num_blocks, _ in parts])
    if is_dealt:
        owners = np.arange(len(owners)) % len(parts)
    classes = sorted({label for _, labels in parts for label in labels})
    numbers = {label: number for number, label in enumerate(classes)}
    whole, offsets, end, checksum = partial / "whole", [0] * len(parts), 0, 0
    with _writing(whole):
        whole.mkdir()
        with ExitStack() as stack:
            outputs = [stack.enter_context(_create(whole / name, secret)) for name in _FILES]
            learned, num_learned = stack.enter_context(_create(whole / _LEARNED, secret)), 0
            for rank in owners:
                with _open(partial / f"part-{rank}", secret) as part:
                    part.seek(offsets[rank])
                    tokens, lengths, labels = (np.load(part) for _ in _FILES)
                    offsets[rank] = part.tell()
                arrays = tokens, end + lengths.cumsum(), np.array([numbers[label] for label in labels], np.int32)
                for output, array in zip(outputs, arrays, strict=True):
                    output.write(array.data)
                    checksum = crc32(array.data, checksum)
                predicted = np.flatnonzero(tokens >= 0)
                learned.write(np.diff(predicted.searchsorted(lengths.cumsum()), prepend=0).astype(np.int32).data)
                num_learned += len(predicted)
                end += len(tokens)
        sizes = [(whole / name).stat().st_size for name in _FILES]
        index = {"format": FORMAT, "classes": classes, "checksum": checksum, "bytes": sizes, **sums}
        index.update(learned=num_learned, learned_bytes=(whole / _LEARNED).stat().st_size)
        with _create(whole / "index.json", secret) as file:
            file.write(json.dumps(index, sort_keys=True).encode())
        if folder.exists() and not Corpus(folder, secret).is_whole:  # as after a purge of old files
            with suppress(FileNotFoundError):
                folder.rename(partial / "damaged")
        try:
            whole.rename(folder)
        except OSError:
            if not Corpus(folder, secret).is_whole:  # else another job was faster
                raise


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise EnvironmentProblem(
            f"{path} cannot be written: {why_not_written(error, path)}; data.cache_dir chooses another folder"
        ) from None
