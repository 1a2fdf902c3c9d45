"""The second step of a save: a rank writes its snapshot into a draft.

It needs neither other ranks nor the model, so any thread can do it. Only that thread touches the arrays:

    calling thread   copy 1 ── copy 2 ─────────── copy 3 ─────────── ...     the rounds of `Staging`
    for each file           └─ hash and write 1 ─ hash and write 2 ─ ... ─ sync
"""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

import numpy as np

from hpctrain.checkpoint.cuts import describe_file
from hpctrain.checkpoint.manifest import file_context
from hpctrain.checkpoint.snapshot import CheckpointSnapshot, Held, file_threads
from hpctrain.checkpoint.staging import Pieces, Staging
from hpctrain.checkpoint.storage import NewFile, Storage
from hpctrain.checkpoint.tensor_file import encode_header
from hpctrain.errors import CheckpointError, is_out_of_memory
from hpctrain.security.cipher import encrypted_size


@dataclass(frozen=True)
class WriteFailure:
    """Why a rank could not write, and where: a file and a rank, as the end of a sentence."""

    why: str
    where: str


@dataclass(frozen=True)
class Draft:
    """A checkpoint that is not yet published, as one rank sees it. `publish.begin` creates it.

    Attributes:
        storage: where it is.
        name: in the storage.
        step: number of completed training steps.
        state: the content of its state.json.
        rank: this rank, for messages.
        failure: why it could not be created; then nothing is written.
        save: a random name, which tells encrypted files from those of another save of the same step.
        has_base: whether its state names a frozen base.
    """

    storage: Storage
    name: str
    step: int
    state: bytes
    rank: int
    failure: WriteFailure | None
    save: str
    has_base: bool = False


class DraftFile:
    """Hashes or encrypts what is written to `file`, which has this name in the draft."""

    def __init__(self, draft: Draft, file: NewFile, name: str) -> None:
        key = draft.storage.key
        self._file = file
        self._encrypting = key.writer(file.write, file_context(draft.step, draft.save, name)) if key else None
        self._digest, self._length = hashlib.sha256(), 0

    def write(self, content: bytes | memoryview) -> None:
        """Append these bytes."""
        if self._encrypting:
            self._encrypting.write(content)
            return
        self._file.write(content)
        self._digest.update(content)
        self._length += len(content)

    def finish(self) -> dict[str, Any]:
        """Return the entry for the manifest."""
        if self._encrypting:
            return {"bytes": encrypted_size(self._encrypting.finish())}
        return {"bytes": self._length, "sha256": self._digest.hexdigest()}


@dataclass
class WrittenFiles:
    """What a rank has made of a snapshot.

    Attributes:
        num_bytes: of the snapshot.
        entries: its files, for `manifest.build`.
        not_finite: names of the weights that contain NaN, or infinities of both signs.
        failure: the first one.
    """

    num_bytes: int = 0
    entries: dict[str, dict[str, Any]] = field(default_factory=dict)
    not_finite: set[str] = field(default_factory=set)
    failure: WriteFailure | None = None

    @contextmanager
    def noting_failure(self, rank: int) -> Iterator[None]:
        """Keep an error of the storage as `failure`: a rank that raised it would leave the others waiting."""
        who = f", says rank {rank}" if rank else ""
        try:
            yield
        except CheckpointError as error:
            self.failure = self.failure or WriteFailure(str(error), who)
        except OSError as error:
            why = error.strerror or str(error)
            if isinstance(error, FileNotFoundError) and rank:
                why += f": {socket.gethostname()} does not see the folder of rank 0, but all nodes must share it"
            file = f" ({PurePath(error.filename).name})" if error.filename else ""
            self.failure = self.failure or WriteFailure(why, file + who)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            self.failure = self.failure or WriteFailure(f"out of memory ({str(error)[:200]}): ask for more", who)


def write(draft: Draft, snapshot: CheckpointSnapshot, staging: Staging | None = None) -> WrittenFiles:
    """Write, hash and sync the files of a snapshot. If that fails, `publish` raises the error, on all ranks."""
    written = WrittenFiles(snapshot.num_bytes, failure=draft.failure)
    if written.failure:
        return written
    files: list[NewFile] = []
    try:
        with written.noting_failure(draft.rank):
            writers = {}
            for name, tensors in snapshot.files.items():
                files.append(draft.storage.create(draft.name, name))
                writers[name] = _ArrayWriter(DraftFile(draft, files[-1], name), tensors, snapshot.weights)
            _write_rounds([*writers.values()], staging or Staging())
            for name, writer in writers.items():
                written.entries[name] = writer.finish()
                written.not_finite |= writer.not_finite()
    finally:
        with ThreadPoolExecutor(file_threads(), "checkpoint") as threads:
            closings = [threads.submit(file.close) for file in files]
    with written.noting_failure(draft.rank):
        _wait_for(closings)
    return written


class _ArrayWriter:
    """Writes one file from the pieces of its `arrays`."""

    def __init__(self, file: DraftFile, tensors: Mapping[str, Held], weights: frozenset[str]) -> None:
        header, keys = encode_header({key: values for key, (_, values) in tensors.items()})
        file.write(header)
        self._file, self._tensors = file, tensors
        self.arrays = [tensors[key][1] for key in keys]
        self._names = [tensors[key][0].name for key in keys]
        self._sums = {place: 0.0 for place, name in enumerate(self._names) if name in weights}

    def write(self, pieces: Pieces) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            for place, piece in pieces:
                if place in self._sums:  # the sum is NaN if an element is
                    self._sums[place] += piece.sum()
                self._file.write(piece.view(np.uint8).data)

    def finish(self) -> dict[str, Any]:
        parts = describe_file((shard, values.dtype.name) for shard, values in self._tensors.values())
        return {**self._file.finish(), "parts": parts}

    def not_finite(self) -> set[str]:
        return {self._names[place] for place, total in self._sums.items() if np.isnan(total)}


def _write_rounds(writers: list[_ArrayWriter], staging: Staging) -> None:
    with ThreadPoolExecutor(file_threads(), "checkpoint") as threads:
        writing: list[Future[None]] = []
        for staged in staging.rounds([writer.arrays for writer in writers]):
            _wait_for(writing)
            writing = [threads.submit(writer.write, pieces) for writer, pieces in zip(writers, staged, strict=True)]
        _wait_for(writing)


def _wait_for(futures: Iterable[Future[None]]) -> None:
    for future in futures:
        future.result()
