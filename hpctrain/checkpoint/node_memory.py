"""Snapshots in the memory of each node, from which a supervisor's next launch continues.

    slot-0.rank-0003.bytes   the arrays of a rank, one after the other; ranks of a node divide those that they share
    slot-0.rank-0003.json    its index: format, identity, ranks of the node, state, and each array's place and checksum
    slot-fetched             after a restart, parts of other nodes that ranks of this one load
    unusable                 why these ranks cannot continue from snapshots

The two slots take turns. A rank removes its index before it overwrites a slot, and does not touch the other slot until
all ranks have completed this one. Files are written, not mapped: a full /dev/shm is an error, not a SIGBUS.

In an encrypted run, each index and each part of an array is one message of `security/cipher.py`.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import chain, groupby
from math import isnan, prod
from operator import itemgetter
from pathlib import Path
from typing import Any, BinaryIO
from zlib import crc32

import numpy as np

from hpctrain.base.formatting import size
from hpctrain.checkpoint.background import must_give_way, spare_bytes
from hpctrain.checkpoint.cuts import StoredArray
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.snapshot import CheckpointSnapshot, Held
from hpctrain.checkpoint.staging import Staging
from hpctrain.checkpoint.tensor_file import PIECE_BYTES, num_bytes, read_box
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import AuthenticationError, CheckpointError
from hpctrain.layout.shards import Shard, Slices, moved, overlap, whole
from hpctrain.security.cipher import Context, SecretKey, encrypted_size

FORMAT = 1
_SLOTS = (0, 1)
_UNUSABLE, _FETCHED = "unusable", "slot-fetched"

Index = dict[str, Any]
Listed = dict[str, tuple[str, tuple[int, ...], bytes]]
"""The dtype and shape of arrays; also the bytes of single numbers, since every shard reads an optimizer's counts."""


class UnreadableSnapshotError(CheckpointError):
    """It is no fault of the input: the next launch continues from the storage."""


class NodeSnapshots:
    """The two slots. All ranks call each method.

    Attributes:
        has_grown: whether the last snapshot of this rank has taken new memory, which is slow.
    """

    def __init__(self, folder: Path, comm: Communicator, node: Sequence[int], key: SecretKey | None = None) -> None:
        """`folder`: on this rank's node, whose ranks are `node`. It lies two levels below that of the supervisor."""
        self._folder, self._comm, self._node, self._key = folder, comm, [*node], key
        # Two launches may save one step differently.
        self._launch = comm.gather_objects("" if comm.rank else secrets.token_hex(8))[0]
        self._slot = self._count = 0
        self._staging = Staging()
        self.has_grown = False

    def _file(self, slot: int, rank: int) -> Path:
        return self._folder / f"slot-{slot}.rank-{rank:04d}.bytes"

    def _first(self, problem: str) -> str:
        return next(filter(None, self._comm.gather_objects(problem)), "")

    def save(self, step: int, state: Mapping[str, Any], snapshots: Iterable[CheckpointSnapshot]) -> str:
        """Returns why it was skipped, the same on all ranks; then the previous one stays."""
        self._count += 1
        identity = [step, self._count, self._launch, self._comm.size]
        slot = _SlotWriter(self._file(self._slot, self._comm.rank), len(self._node), _PartCipher(self._key, identity))
        for snapshot in snapshots:  # to the end also after a problem, because they communicate
            self._append(slot, snapshot)
            del snapshot  # before the next one is made
        state = self._comm.gather_objects({} if self._comm.rank else state)[0]
        slot.complete({"format": FORMAT, "identity": identity, "node": self._node, "state": state})
        self.has_grown = slot.has_grown
        if problem := self._first(slot.problem):
            slot.remove()
        else:
            self._slot = 1 - self._slot
        return problem

    def _append(self, slot: _SlotWriter, snapshot: CheckpointSnapshot) -> None:
        """Of the nodes that hold the same values, that of the first owner would write them to a checkpoint."""
        for is_first in (True, False):
            held = [(shard, values) for shard, values in snapshot.held if (shard.owners[0] in self._node) == is_first]
            share = replace(snapshot, held=held).of_node(self._comm.rank, self._node)
            slot.append(share, snapshot, self._staging, is_first=is_first)

    def newest(self, after: int, on_unreadable: Callable[[str], object]) -> tuple[NodeSnapshot | None, str]:
        """The newest of a step beyond `after` that is complete on all nodes; else why there is none, if there was one.

        `on_unreadable` is called with the cause if a rank later asks for values that it cannot get.
        """
        if why := self._first(_why_foreign(self._folder)):
            return None, f"no snapshot is used: {why}"
        comm, found, problem = self._comm, set(), ""
        for slot in _SLOTS if comm.rank == self._node[0] else ():
            indexes = (_read_index(file, self._key) for file in self._folder.glob(f"slot-{slot}.*.bytes"))
            found |= {(*index["identity"], slot) for index in indexes if index and index["identity"][0] > after}
        for *identity, slot in sorted(set().union(*comm.gather_objects(found)), reverse=True):
            files = {file: _read_index(file, self._key) for file in (self._file(slot, rank) for rank in self._node)}
            if why := self._first(self._problem(files, identity, self._file(slot, comm.rank))):
                problem = problem or f"the snapshot of step {identity[0]} is not used: {why}"
                continue
            self._slot = 1 - slot
            own = self._file(slot, comm.rank)
            return NodeSnapshot(files, own, self._all_arrays(own, files[own]), on_unreadable, self._key), ""
        return None, problem

    def _problem(self, files: Mapping[Path, Index], identity: list[Any], own: Path) -> str:
        if identity[-1] != self._comm.size:
            return f"it is of {identity[-1]} ranks"
        if any((index.get("identity"), index.get("node")) != (identity, self._node) for index in files.values()):
            return f"the node of rank {self._comm.rank} lacks its part"
        return "" if _is_intact(own, files[own], self._key) else f"the part of rank {self._comm.rank} is damaged"

    def _all_arrays(self, path: Path, index: Index) -> Listed:
        """Those of all nodes. Of ranks with the same ones, only the first sends them."""
        own: Listed = {}
        for part in index["parts"]:
            number = b""
            if not part["shape"]:
                length = part["pieces"][0][0]
                with _PartCipher(self._key, index["identity"]).open(
                    path, part["name"], part["position"], length
                ) as file:
                    number = file.read(length)
            own[part["name"]] = part["dtype"], tuple(part["shape"]), number
        digests = self._comm.gather_objects(blake2b(repr(own).encode(), digest_size=16).digest())
        is_first = digests.index(digests[self._comm.rank]) == self._comm.rank
        gathered = self._comm.gather_objects(own if is_first else {})
        return {name: entry for arrays in gathered for name, entry in arrays.items()}

    def why_unusable(self) -> str:
        """Why the folder cannot be used, or an earlier launch could not continue from a snapshot; else empty."""
        why = _why_foreign(self._folder)
        with suppress(OSError):
            why = why or (self._folder / _UNUSABLE).read_text(encoding="utf-8") or "one could not be read"
        return self._first(why)

    @property
    def num_bytes(self) -> int:
        """The size of this rank's files in both slots. Any rank."""
        if _why_foreign(self._folder):
            return 0
        files = (self._file(slot, self._comm.rank) for slot in _SLOTS)
        return sum(file.stat().st_size for file in files if file.exists())

    def remove(self) -> None:
        """Free both slots."""
        self._staging.release()
        if self._comm.rank == self._node[0] and not _why_foreign(self._folder):
            for file in self._folder.glob("slot-*"):
                file.unlink(missing_ok=True)
        self._comm.idle_barrier()


@dataclass(frozen=True)
class _PartCipher:
    """Writes and opens the parts of one snapshot; without a key, as they are."""

    key: SecretKey | None
    identity: Sequence[Any]

    def stored_bytes(self, length: int) -> int:
        return encrypted_size(length) if self.key else length

    def _context(self, path: Path, name: str, position: int) -> Context:
        return "snapshot", *self.identity, path.name, name, position

    @contextmanager
    def writing(self, file: BinaryIO, name: str) -> Iterator[Callable[[memoryview], object]]:
        writer = self.key.writer(file.write, self._context(Path(file.name), name, file.tell())) if self.key else None
        yield writer.write if writer else file.write
        if writer:
            writer.finish()

    def open(self, path: Path, name: str, position: int, length: int) -> BinaryIO:
        """A file at the start of the part."""
        file = path.open("rb")
        file.seek(position)
        span = range(position, position + self.stored_bytes(length))
        return self.key.reader(file, self._context(path, name, position), path, span) if self.key else file


class _SlotWriter:
    """Overwrites the files of one rank. After a `problem` it does nothing."""

    def __init__(self, file: Path, ranks_on_node: int, cipher: _PartCipher) -> None:
        self._file, self._ranks_on_node, self._cipher = file, ranks_on_node, cipher
        self._parts: list[dict[str, Any]] = []
        self._length = 0
        self.problem, self.has_grown = "", False
        with self._noting_problem():
            for folder in reversed(file.parents):
                folder.mkdir(0o700, exist_ok=True)
                if why := _why_foreign(file.parent):
                    raise OSError(errno.EPERM, why)
            file.with_suffix(".json").unlink(missing_ok=True)
            file.with_name(_FETCHED).unlink(missing_ok=True)
            file.touch(0o600)

    @contextmanager
    def _noting_problem(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.problem = f"{self._file.parent}: {error.strerror}"

    def append(self, held: Sequence[Held], snapshot: CheckpointSnapshot, staging: Staging, *, is_first: bool) -> None:
        if self.problem or not held:
            return
        with self._noting_problem(), self._file.open("r+b") as file:
            added = sum(self._cipher.stored_bytes(num_bytes(values)) for _, values in held)
            needed = self._length + added - file.seek(0, os.SEEK_END)
            if needed > 0:
                _check_room(self._file.parent, needed, self._ranks_on_node, snapshot.resume_bytes)
                self.has_grown = self.has_grown or needed > PIECE_BYTES
            elif must_give_way(added, self._ranks_on_node):
                raise OSError(errno.ENOSPC, f"the node is short of memory, so a rank frees its {size(added)}")
            file.seek(self._length)
            rounds = staging.rounds([[values for _, values in held]])
            for place, of_array in groupby(chain.from_iterable(staged[0] for staged in rounds), itemgetter(0)):
                shard, values = held[place]
                part = {"name": shard.name, "dtype": values.dtype.name, "shape": [*map(int, shard.global_shape)]}
                box = [(int(cut.start), int(cut.stop)) for cut in shard.slices]
                position, pieces, extremes = file.tell(), [], 0.0
                with self._cipher.writing(file, shard.name) as write:
                    for _, piece in of_array:
                        pieces.append((piece.nbytes, 0 if self._cipher.key else _checksum(piece.view(np.uint8))))
                        write(piece.view(np.uint8).data)
                        if shard.name in snapshot.weights and piece.size:
                            extremes += float(piece.min().real) + float(piece.max().real)
                if isnan(extremes):  # as for checkpoints, infinities of one sign may be a mask
                    self.problem = f"the weights {shard.name.partition('model/')[2]} are not finite"
                    return
                self._parts.append({**part, "box": box, "position": position, "pieces": pieces, "is_first": is_first})
            self._length = file.tell()

    def complete(self, index: Index) -> None:
        if not self.problem:
            text = json.dumps({**index, "parts": self._parts}).encode()
            content = b"[%10d,%s]" % (crc32(text), text)
            if key := self._cipher.key:
                content = key.seal(content, ("snapshot index", self._file.name))
            with self._noting_problem():
                self._file.with_suffix(".json").write_bytes(content)

    def remove(self) -> None:
        if _why_foreign(self._file.parent):
            return
        for file in (self._file.with_suffix(".json"), self._file):
            with suppress(OSError):
                file.unlink()


class NodeSnapshot(Checkpoint):
    """It lists the arrays of all nodes, and reads those of this one, until its slot is written again."""

    def __init__(
        self,
        files: Mapping[Path, Index],
        own: Path,
        listed: Listed,
        on_unreadable: Callable[[str], object],
        key: SecretKey | None,
    ) -> None:
        """`files`: those of the ranks of this node; `own` is among them."""
        first, index = next(iter(files.items()))
        self.path, self.step, self.state = first.parent, index["identity"][0], index["state"]
        self.arrays = {name: StoredArray(dtype, shape) for name, (dtype, shape, _) in listed.items()}
        self._add_base()
        self._cipher = _PartCipher(key, index["identity"])
        self._numbers = {name: number for name, (*_, number) in listed.items() if number}
        self._on_unreadable, self._own, self._first = on_unreadable, own, first
        self._own_index = files[own]
        self._fetched, self._fetched_bytes = first.with_name(_FETCHED), 0
        self._boxes: defaultdict[str, list[tuple[Slices, Path, int]]] = defaultdict(list)
        for file, index in files.items():
            for part in index["parts"]:
                self._boxes[part["name"]].append((tuple(slice(*cut) for cut in part["box"]), file, part["position"]))

    def own_parts(self, rank: int) -> list[Held]:
        """What this rank writes to a checkpoint with the same content."""
        held: list[Held] = []
        for part in self._own_index["parts"]:
            if part["is_first"]:
                box = tuple(slice(*cut) for cut in part["box"])
                held.append((Shard(part["name"], tuple(part["shape"]), box, (rank,)), self.read(part["name"], box)))
        return held

    def fetch(self, names: Iterable[str], comm: Communicator) -> None:
        """Copy what this node lacks of these arrays from the others, one array at a time. All ranks.

        If there is no room for that, `read` fails.
        """
        lacking = {name for name in names if self._is_partial(name)}
        gathered = comm.gather_objects((self._first, lacking))
        here = set().union(*(names for node, names in gathered if node == self._first))
        for name in sorted(set().union(*(names for _, names in gathered))):
            own = {repr(box): box for box, path, _ in self._boxes[name] if path == self._own}
            senders = {key: rank for rank, keys in enumerate(comm.gather_objects([*own])) for key in keys}
            sent = [(box, self.read(name, box)) for key, box in own.items() if senders[key] == comm.rank]
            for box, values in chain(*comm.gather_objects(sent)):
                if name in here:
                    self._keep(name, box, values)
        comm.idle_barrier()

    def _is_partial(self, name: str) -> bool:
        sizes = {repr(box): prod(_shape(box)) for box, _, _ in self._boxes[name]}
        return name not in self._numbers and sum(sizes.values()) < prod(self.arrays[name].shape)

    def _keep(self, name: str, box: Slices, values: np.ndarray) -> None:
        if self._own == self._first:
            with suppress(OSError), self._fetched.open("ab" if self._fetched_bytes else "wb") as file:
                _check_room(self._fetched.parent, values.nbytes, 1)
                if file.tell() == self._fetched_bytes:  # after a failure the file stays too short for `read`
                    with self._cipher.writing(file, name) as write:
                        write(values.reshape(-1).view(np.uint8).data)
        self._boxes[name].append((box, self._fetched, self._fetched_bytes))
        self._fetched_bytes += self._cipher.stored_bytes(values.nbytes)

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """See `Checkpoint.read`."""
        if self.base and name in self.base.arrays:
            return self.base.read(name, slices)
        if name in self._numbers:
            return np.frombuffer(self._numbers[name], self.arrays[name].dtype).reshape(()).copy()
        wanted = whole(self.arrays[name].shape) if slices is None else slices
        result = np.empty(_shape(wanted), self.arrays[name].dtype)
        is_read = np.zeros(result.shape, bool)  # boxes may overlap
        why = f"a rank needs values of {name} that only another node has"
        try:
            for box, path, position in self._boxes[name]:
                if (common := overlap(wanted, box)) is not None:
                    place = moved(common, wanted) or ...
                    with self._cipher.open(path, name, position, prod(_shape(box)) * result.itemsize) as file:
                        read_box(file, file.tell(), _shape(box), moved(common, box), result[place])
                    is_read[place] = True
            if is_read.all():
                return result
        except OSError as error:
            why = f"{name} could not be read from {self.path}: {error.strerror}"
        except AuthenticationError as error:
            why = str(error)
        with suppress(OSError):
            Path(self.path, _UNUSABLE).write_text(why, encoding="utf-8")
        self._on_unreadable(cause := f"the snapshot of step {self.step} cannot be used: {why}")
        raise UnreadableSnapshotError(cause)


def _why_foreign(folder: Path) -> str:
    """Each launch checks the supervisor's folder, but a site may clear /dev/shm later, and then anyone can make it."""
    root = folder.parents[1]
    with suppress(OSError):
        if root.is_symlink() or root.lstat().st_uid != os.geteuid():
            return f"{root} is a link, or belongs to another user"
    return ""


def _check_room(folder: Path, needed: int, num_ranks: int, resume_bytes: int = 0) -> None:
    """Raises OSError. MPI and the workers of loaders map files there, and would die if it were full.

    Snapshots outlive the ranks, so they must leave each one the `resume_bytes` that it needs after a restart.
    """
    in_folder = shutil.disk_usage(folder).free / num_ranks / 2
    in_memory = max(0.0, spare_bytes(num_ranks) - resume_bytes / 2)
    if needed > (spare := min(in_folder, in_memory)):
        where = "this file system" if spare == in_folder else "the memory of the node"
        raise OSError(errno.ENOSPC, f"a rank needs {size(needed)} more, and {where} can spare it {size(spare)}")


def _shape(box: Slices) -> tuple[int, ...]:
    return tuple(cut.stop - cut.start for cut in box)


def _read_index(file: Path, key: SecretKey | None) -> Index:
    """Empty if it is missing, torn, or of another format."""
    with suppress(OSError, ValueError, AuthenticationError):
        content = file.with_suffix(".json").read_bytes()
        content = key.unseal(content, ("snapshot index", file.name), file) if key else content
        checksum, _, text = content[1:-1].partition(b",")
        if int(checksum) == crc32(text) and (index := dict(json.loads(text)))["format"] == FORMAT:
            return index
    return {}


def _is_intact(path: Path, index: Index, key: SecretKey | None) -> bool:
    def is_whole(part: Mapping[str, Any]) -> bool:
        total = sum(length for length, _ in part["pieces"])
        with _PartCipher(key, index["identity"]).open(path, part["name"], part["position"], total) as file:
            return all(
                len(content := file.read(length)) == length
                and (key or _checksum(np.frombuffer(content, np.uint8)) == checksum)
                for length, checksum in part["pieces"]
            )

    with suppress(OSError, AuthenticationError):
        return path.exists() and all(map(is_whole, index["parts"]))
    return False


def _checksum(content: np.ndarray) -> int:
    """The sum of its words, which is as fast as memory."""
    end = len(content) // 8 * 8
    return int(content[:end].view(np.uint64).sum()) ^ int.from_bytes(content[end:].tobytes())
