"""Writes a checkpoint from all ranks together, each its own part; it appears completely or not at all.

    rank 0   makes .step-00000200.1f3a.partial/                               writes the manifest, renames
    all      model-00002-of-00004.safetensors: its part, hashed and synced    wait

If several ranks have the same array, they divide its rows, and it is written once. A rank with nothing to write creates
no file, so a small model is in one file, `model.safetensors`. Memory is read once, piece by piece, and only one piece
is copied at a time.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import socket
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.checkpoint import manifest, store
from hpctrain.checkpoint.reader import STATE
from hpctrain.checkpoint.tensor_file import Values, num_bytes, write_tensors
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import Shard, share_out
from hpctrain.whole_file import room_for, why_not_written

Held = tuple[Shard, Values]
"""A part of an array with its values, which are bools, integers, floats or complex64."""

SHARE_BYTES = 16 * 2**20
"""Minimum size of the parts into which an array on several ranks is divided: an additional small file costs more than
it saves.
"""
WRITE_BACK_BYTES = 4 * 2**20
"""The disk starts to write each time a file has grown by this much, while the rest is hashed."""


@dataclass(frozen=True)
class _Rows:
    """Implements `Values`: some rows of another `Values`."""

    values: Values
    rows: slice

    @property
    def shape(self) -> tuple[int, ...]:
        return self.rows.stop - self.rows.start, *self.values.shape[1:]

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.values.dtype

    def __getitem__(self, rows: Any) -> np.ndarray:
        start, stop, _ = rows.indices(self.shape[0])
        return self.values[self.rows.start + start : self.rows.start + stop]


@dataclass(frozen=True)
class _WriteFailure:
    """Why a rank could not write, and where: a file and a rank, as the end of a sentence."""

    why: str
    where: str


class Writer:
    """A checkpoint that is being written. All ranks create one, and call its methods in the same order.

    A rank that cannot write continues, so that it blocks no other; `finish` then raises on all.
    """

    def __init__(
        self,
        comm: Communicator,
        directory: Path,
        step: int,
        state: Mapping[str, Any],
        is_watched: Callable[[str], bool] = lambda name: False,
    ) -> None:
        """Start the checkpoint of `step` in `directory`, which is created if needed. `state` is the same on all ranks.

        `is_watched`: whether to search the array with this name for NaN; see `undefined`. Raises CheckpointError if
        `state` contains anything except finite numbers and strings.
        """
        self._comm = comm
        self._step = step
        self._state = _encode(state)
        self._final = directory / f"step-{step:08d}"
        self._files: dict[str, dict[str, Any]] = {}  # files written by this rank, as in the manifest
        self._num_bytes = 0  # bytes to be written by this rank
        self._is_watched = is_watched
        self._undefined: set[str] = set()
        self._failure: _WriteFailure | None = None  # the first one
        self._thread = ThreadPoolExecutor(1, "checkpoint")
        self._syncs: list[Future[None]] = []  # files being flushed to disk
        self._partial = comm.gather_objects(store.hidden(self._final, "partial"))[0]
        if comm.rank == 0:
            with self._noting_failure():
                store.make(self._partial)
        comm.barrier()

    def write(self, held: Iterable[Held]) -> None:
        """Write the arrays of this rank, except the parts that another owner writes.

        The first part of a name is a kind of arrays, each with its own files: "model/0.weight" is stored as "0.weight"
        in those of "model". All arrays of a kind must be written in one call.
        """
        kinds: defaultdict[str, dict[str, Held]] = defaultdict(dict)
        for shard, values in _own_share(held, self._comm.rank):
            kind, _, name = shard.name.partition("/")
            kinds[kind][name if shard.is_whole else f"{name}[{_box(shard)}]"] = shard, values
        gathered = self._comm.gather_objects([*kinds])
        for kind, tensors in kinds.items():
            self._num_bytes += sum(num_bytes(values) for _, values in tensors.values())
            writers = [rank for rank, its in enumerate(gathered) if kind in its]
            number = f"-{writers.index(self._comm.rank) + 1:05d}-of-{len(writers):05d}" if len(writers) > 1 else ""
            if not self._failure:
                with self._noting_failure():
                    self._write_file(f"{kind}{number}.safetensors", tensors)

    def undefined(self) -> list[str]:
        """Names of the watched arrays in which some rank has found NaN, or infinities of both signs. All ranks."""
        return sorted({*chain.from_iterable(self._comm.gather_objects(self._undefined))})

    def discard(self) -> None:
        """Delete the incomplete checkpoint. All ranks, instead of `finish`."""
        self._thread.shutdown()
        self._comm.idle_barrier()
        if self._comm.rank == 0:
            with contextlib.suppress(OSError):
                store.tidy(self._final.parent)
        self._comm.idle_barrier()

    def finish(self) -> Path:
        """Give the checkpoint its final name, after all ranks have written their parts; returns its path.

        An earlier checkpoint of the same step is replaced: at every moment either the old or the new one is complete.

        Raises CheckpointError, on every rank, if some rank cannot write; earlier checkpoints are then unchanged.
        """
        for sync in self._syncs:
            with self._noting_failure():
                sync.result()
        self._thread.shutdown()
        self._comm.idle_barrier()
        gathered = self._comm.gather_objects((self._files, self._num_bytes, self._failure))
        if self._comm.rank == 0:
            self._failure = next((failure for *_, failure in gathered if failure), None)
            if not self._failure:
                with self._noting_failure():
                    self._publish({name: entry for files, *_ in gathered for name, entry in files.items()})
            with contextlib.suppress(OSError):
                store.tidy(self._final.parent)
        failure = self._comm.gather_objects(self._failure)[0]
        if failure:
            needed = len(self._state) + sum(num_bytes for _, num_bytes, _ in gathered)
            raise CheckpointError(
                f"cannot write the checkpoint {self._final}: {failure.why}{failure.where}; "
                f"{room_for(self._final, needed, failure.why)}. Earlier checkpoints are not affected"
            )
        return self._final

    @contextlib.contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except (OSError, CheckpointError) as error:
            self._failure = self._failure or self._explained(error)

    def _explained(self, error: OSError | CheckpointError) -> _WriteFailure:
        who = f", says rank {self._comm.rank}" if self._comm.rank else ""
        if isinstance(error, CheckpointError):
            return _WriteFailure(str(error), who)
        why = why_not_written(error, self._final)
        if isinstance(error, FileNotFoundError) and self._comm.rank:
            why += f": {socket.gethostname()} does not see the folder of rank 0, but all nodes must share it"
        return _WriteFailure(why, (f" ({Path(error.filename).name})" if error.filename else "") + who)

    def _write_file(self, file_name: str, tensors: Mapping[str, Held]) -> None:
        if "__metadata__" in tensors:
            raise CheckpointError('a tensor cannot be called "__metadata__": safetensors reserves this name')
        path, digest, length, num_started = self._partial / file_name, hashlib.sha256(), 0, 0
        sums = dict.fromkeys((key for key, (shard, _) in tensors.items() if self._is_watched(shard.name)), 0.0)

        def look_at(key: str, piece: np.ndarray) -> None:
            if key in sums:  # the sum is NaN if an element is
                sums[key] += piece.sum()

        with open(path, "wb") as file:
            for content in write_tensors(file, {key: values for key, (_, values) in tensors.items()}, look_at):
                digest.update(content)
                length += len(content)
                if length - num_started >= WRITE_BACK_BYTES:
                    num_started = length
                    store.write_back(file)
        self._syncs.append(self._thread.submit(store.sync, path))
        self._undefined |= {tensors[key][0].name for key, total in sums.items() if np.isnan(total)}
        entries = {key: _describe(shard, values) for key, (shard, values) in tensors.items()}
        self._files[file_name] = {"bytes": length, "sha256": digest.hexdigest(), "tensors": entries}

    def _publish(self, files: dict[str, dict[str, Any]]) -> None:
        """The manifest is written last, after this rank sees the files of all others."""
        store.write_bytes(self._partial / STATE, self._state)
        files[STATE] = manifest.describe(self._partial / STATE)
        content = manifest.build(self._step, store.next_sequence(self._final.parent), files)
        manifest.check_sizes(self._partial, content)
        store.write_bytes(self._partial / manifest.NAME, json.dumps(content, indent=1).encode())
        store.publish(self._partial, self._final)


def _own_share(held: Iterable[Held], rank: int) -> Iterator[Held]:
    """The part of this segment that `rank` writes, so that each row is written by exactly one of its owners."""
    sets: defaultdict[tuple[str, tuple[int, ...]], list[Held]] = defaultdict(list)
    for shard, values in held:
        sets[shard.name.partition("/")[0], shard.owners].append((shard, values))
    for (_, owners), its in sets.items():
        num_writers = min(len(owners), max(1, sum(num_bytes(values) for _, values in its) // SHARE_BYTES))
        if (index := owners.index(rank)) >= num_writers:
            continue
        sizes = [(values, num_bytes(values)) for _, values in its]
        rows = [(its.shape[0], size // its.shape[0]) if its.shape and size else (1, 1) for its, size in sizes]
        for (shard, values), (number, _), cut in zip(its, rows, share_out(rows, num_writers, index), strict=True):
            if cut == slice(0, number):
                yield shard, values
            elif cut.start < cut.stop:
                first, *others = shard.slices
                own = slice(first.start + cut.start, first.start + cut.stop)
                yield replace(shard, slices=(own, *others)), _Rows(values, cut)


def _box(shard: Shard) -> str:
    return ", ".join(f"{cut.start}:{cut.stop}" for cut in shard.slices)


def _describe(shard: Shard, values: Values) -> dict[str, Any]:
    """The entry of a tensor in the manifest."""
    entry: dict[str, Any] = {"dtype": values.dtype.name, "shape": [*shard.shape]}
    if shard.is_whole:
        return entry
    name, starts = shard.name.partition("/")[2], [cut.start for cut in shard.slices]
    return {**entry, "name": name, "global_shape": [*shard.global_shape], "starts": starts}


def _encode(state: Mapping[str, Any]) -> bytes:
    try:
        return json.dumps(dict(state), indent=1, allow_nan=False).encode()
    except (TypeError, ValueError) as error:
        raise CheckpointError(
            f"the state of a checkpoint can only contain finite numbers and strings: {error}"
        ) from None
