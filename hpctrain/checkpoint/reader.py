"""Reads a checkpoint: any part of any array, independent of the parts in which it was written.

Ranks that open one together need to read each file only once: `verified` can leave the content in a `NodeCopy`.
"""

from __future__ import annotations

import hashlib
import json
import re
import weakref
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from io import BufferedIOBase, BytesIO
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, cast

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.base.worker_threads import WorkerThreads
from hpctrain.checkpoint import library_files, manifest
from hpctrain.checkpoint.cuts import FilePart, StoredArray, covers, files_by_kind, kind_of, stored_arrays, tensor_name
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.frozen_base import FrozenBase
from hpctrain.checkpoint.node_copy import NodeCopy
from hpctrain.checkpoint.snapshot import file_threads
from hpctrain.checkpoint.span_routes import FileSpan
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.checkpoint.tensor_file import PIECE_BYTES, find_tensors, read_box
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import AuthenticationError, CheckpointError, SharedMemoryError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.shards import Slices, moved, overlap, whole
from hpctrain.migrations.state import migrated
from hpctrain.security.cipher import Context, SecretKey

_SERIAL_BYTES = 2**24  # of a checkpoint that is verified without threads
_MOST_OPEN_FILES = 32
_MOST_HELD_FILES = 256  # well below the usual limit of 1,024 for a process
_HEADERS = "headers"  # the key of their reservation
_OF_ONE_RANK = re.compile(r"(?:rank|tracked)-(\d+)$")  # a kind of arrays
_ONLY_FOR_TRAINING = re.compile(r"(^|\.)(optimizer|rank-\d+)$")  # the same


class Checkpoint:
    """A complete checkpoint, from which any rank reads what it needs.

    Attributes:
        path: where it is.
        step: number of completed training steps.
        state: in today's form, whichever release wrote it; through JSON (a tuple becomes a list).
        arrays: by name: "model/0.weight", "optimizer/0.weight/exp_avg", "rank-0003/...".
        written: time of writing, UTC.
        digest: see `manifest.digest`.
        num_bytes: on disk.
        base: has those of `arrays` that stay in the files of a pretrained model; None if there are none.
        notes: for the user, if its bytes do not stay in memory after their verification.
        on_note: is given each later note.
    """

    written_by = ""  # the version of hpctrain; a snapshot in memory has none
    base: FrozenBase | None = None
    notes: tuple[str, ...] = ()
    on_note: Callable[[str], None] | None = None
    _copy: NodeCopy | None = None
    _comm: Communicator | None = None  # the ranks that have made the copy

    def __init__(
        self, storage: Storage, name: str, content: Mapping[str, Any] | None = None, state: bytes | None = None
    ) -> None:
        """Raises CheckpointError if a file is missing or has a wrong size, or if the manifest is invalid.

        Contents of array files are checked by `verify`. `content` and `state`: the manifest and the bytes of
        state.json, if a rank has read them and checked the sizes.
        Any damage of an encrypted checkpoint raises AuthenticationError instead, here and in all methods.
        """
        content = content or _checked_manifest(storage, name)
        self.written_by = str(content.get("hpctrain", ""))
        self._storage, self._name, self._save = storage, name, content.get("save", "")
        self.path = storage.location(name)
        self.step: int = content["step"]
        self.written: str = content["written"][:19]
        self.digest = manifest.digest(content)
        self._files: Mapping[str, Mapping[str, Any]] = content["files"]
        self.num_bytes = sum(entry["bytes"] for entry in self._files.values())
        self._positions: dict[str, dict[str, int]] = {}  # of the tensors in each file that has been read
        self._opened: dict[str, BinaryIO] = {}
        self._closing = ExitStack()
        weakref.finalize(self, self._closing.close)
        self._files_of = files_by_kind(self._files)
        self.arrays = _arrays(self.path, content, self._files_of)
        self._arrays_of: dict[str, list[str]] = {kind: [] for kind in self._files_of}
        for array in self.arrays:
            self._arrays_of[array.partition("/")[0]].append(array)
        self._extents: dict[str, tuple[int, int]] = {}  # of each copied file: the bytes of its header, and of all
        self._prefetched: set[str] = set()  # kinds
        self._unread: Counter[str] = Counter()  # elements of the arrays that this rank has prefetched
        self._small: dict[str, np.ndarray] = {}  # that are read several times, and would outlast their reservation
        self._state_bytes = _state_bytes(storage, name, content) if state is None else state
        self.state = self._parse_state()
        self._add_base()

    def _add_base(self) -> None:
        if manifest.FROZEN_BASE in self.state:
            self.base = FrozenBase(self.state, Path(self.path))
            self.arrays |= self.base.arrays

    def _open(self, file: str) -> BinaryIO:
        return _open(self._storage, self._name, manifest.file_context(self.step, self._save, file), file)

    def _parse_state(self) -> CheckpointState:
        try:
            state = json.loads(self._state_bytes)
        except (ValueError, RecursionError) as error:
            why = "nested too deeply" if isinstance(error, RecursionError) else error
            raise CheckpointError(f"{self.path}: {manifest.STATE} cannot be read: {why}") from error
        if isinstance(state, dict):
            with suppress(AttributeError, LookupError, TypeError, ValueError):  # its checksum is verified later
                return cast(CheckpointState, migrated(state))
        raise CheckpointError(f"{self.path}: {manifest.STATE} is damaged: it does not contain names with values")

    def names(self, kind: str) -> list[str]:
        """The names of the arrays of one kind, "model" for instance, without the kind."""
        return [name.removeprefix(f"{kind}/") for name in self.arrays if name.startswith(f"{kind}/")]

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        """A new array with a part of the array `name`, or all of it, with the dtype in which it was written.

        Its shape is given by `slices`. Raises CheckpointError if a file cannot be read or differs from the manifest.
        `out`: see `StateSource`.
        """
        if self.base and name in self.base.arrays:
            return self.base.read(name, slices)
        stored = self.arrays[name]
        wanted = whole(stored.shape) if slices is None else slices
        if name in self._small:
            return np.array(self._small[name][wanted or ...])
        shape, dtype = tuple(cut.stop - cut.start for cut in wanted), np.dtype(stored.dtype).newbyteorder("<")
        result = out if out is not None and (out.shape, out.dtype) == (shape, dtype) else np.empty(shape, dtype)
        filled = []
        for part in stored.parts_for(wanted):
            if (common := overlap(wanted, part.slices)) is not None:
                into = result[moved(common, wanted) or ...]
                position, span = self._place_of(name, part, common)
                with self._reading_span(span) as opened:
                    read_box(opened, position, part.shape, moved(common, part.slices), into)
                filled.append(common)
        if not covers(filled, wanted):
            raise CheckpointError(f"{self.path}: {manifest.NAME} is damaged: the parts of {name} leave a gap")
        result = result.astype(stored.dtype, copy=False)
        if self._copy and name in self._unread:
            if result.shape == stored.shape and (not stored.shape or name.endswith(".json")):
                self._small[name] = result.copy()
            self._unread[name] -= result.size
            if self._unread[name] <= 0:
                self._copy.finish(name)
        return result

    def _file_of(self, name: str, part: FilePart) -> str:
        return self._files_of[name.partition("/")[0]][part.file]

    def _place_of(self, name: str, part: FilePart, box: Slices) -> tuple[int, FileSpan]:
        """The position of a part in its file, and the span of those of its rows that a box of the array touches."""
        stored, file = self.arrays[name], self._file_of(name, part)
        position = self._tensors(file)[tensor_name(name, stored.shape, part.slices)]
        rows = moved(box, part.slices)[0] if box else slice(0, 1)
        row_bytes = prod(part.shape[1:]) * np.dtype(stored.dtype).itemsize
        return position, FileSpan(file, position + rows.start * row_bytes, position + rows.stop * row_bytes)

    def prefetch(self, boxes: Iterable[tuple[str, Slices | None]]) -> None:
        """Bring the parts of arrays that this rank will `read` to its node. All ranks that have `verified` it.

        Name all that is needed of a kind of arrays in one call, because the rest of that kind leaves the memory. It is
        only advice: `read` takes from the storage what the node lacks.
        """
        if self._comm is None:
            return
        copy = self._copy
        if not all(self._comm.gather_objects(copy is not None)) or copy is None:
            self.release()
            return
        open_kinds = {kind_of(file) for file in self._extents} - self._prefetched
        pieces: list[tuple[str, FilePart, Slices]] = []
        for name, box in boxes:
            if name.partition("/")[0] in open_kinds and name in self.arrays:
                shape = self.arrays[name].shape
                # The box may be of another model, which the load will refuse.
                wanted = box if box is not None and len(box) == len(shape) else whole(shape)
                self._unread[name] += prod(cut.stop - cut.start for cut in wanted)
                overlaps = ((part, overlap(wanted, part.slices)) for part in self.arrays[name].parts_for(wanted))
                pieces += [(name, part, common) for part, common in overlaps if common is not None]
        own_files = {self._file_of(name, part) for name, part, _ in pieces}
        kinds = set().union(*self._comm.gather_objects(sorted({*map(kind_of, own_files)})))
        files = [file for file in self._extents if kind_of(file) in kinds]
        self._prefetched |= kinds
        try:
            copy.reserve(_HEADERS, [FileSpan(file, 0, self._extents[file][0]) for file in own_files])
            copy.exchange(files)
            for name, part, box in pieces:
                copy.reserve(name, [self._place_of(name, part, box)[1]])
            copy.exchange(files)
        except SharedMemoryError as error:
            self._give_up_copy(error)
            return
        for key in (*files, _HEADERS):
            copy.finish(key)

    def expect_second_read(self, name: str) -> None:
        """Keep a prefetched array in memory until this rank has read all of it twice. Any rank."""
        if self._copy and self._unread[name] > 0:
            self._unread[name] += prod(self.arrays[name].shape)

    def release(self) -> None:
        """Free what the node still holds for this rank, which then reads from the storage. Any rank."""
        if self._copy:
            self._copy.close()
        self._copy = None

    @property
    def bytes_on_node(self) -> int:
        """The memory of this node that is freed as its ranks read their arrays, or by `release`."""
        return self._copy.num_bytes if self._copy else 0

    def give_way(self) -> bool:
        """`release` for the sake of the data; returns whether that has freed memory. All ranks."""
        if self._comm is None or not any(self._comm.gather_objects(self.bytes_on_node)):
            return False
        self._give_up_copy("the data need the memory")
        return True

    def _give_up_copy(self, reason: SharedMemoryError | str) -> None:
        self.release()
        self.notes = (f"each rank reads its part of the checkpoint a second time: {reason}",)
        if self.on_note:
            self.on_note(*self.notes)

    def verify(self, part: int = 0, parts: int = 1) -> Checkpoint:
        """Read every byte, or one part of the files; raises CheckpointError if any has changed. Returns itself."""
        files = [*self._files][part::parts]
        self._verify_files(files)
        self._check_headers(files)
        return self

    def _verify_files(self, files: Sequence[str], copied: Container[str] = ()) -> dict[str, tuple[int, int]]:
        threads = WorkerThreads(file_threads() if self.num_bytes > _SERIAL_BYTES else 0)
        extents = threads.map(lambda file: self._verify_file(file, self._copy if file in copied else None), files)
        return dict(zip(files, extents, strict=True))

    def _check_headers(self, files: Iterable[str]) -> None:
        for file in files:
            if file.endswith(".safetensors"):
                self._tensors(file)

    def _verify_file(self, file: str, copy: NodeCopy | None = None) -> tuple[int, int]:
        """Returns the number of bytes of its header, and of its content."""
        digest, piece, length, head = hashlib.sha256(), memoryview(bytearray(PIECE_BYTES)), 0, b""
        with nullcontext(BytesIO(self._state_bytes)) if file == manifest.STATE else self._reading(file) as opened:
            while content := piece[: cast(BufferedIOBase, opened).readinto(piece)]:
                if not self._storage.key:  # else reading authenticates
                    digest.update(content)
                if copy:
                    copy.add(file, length, content)
                head, length = head or bytes(content[:8]), length + len(content)
                if length > self._files[file]["bytes"]:
                    raise CheckpointError(f"{self.path}: {file} is damaged: it has become longer")
        if not self._storage.key and digest.hexdigest() != self._files[file].get("sha256"):
            raise CheckpointError(f"{self.path}: {file} is damaged: its SHA-256 differs from the manifest")
        return min(8 + int.from_bytes(head, "little"), length), length

    def _verify_into_copy(self, comm: Communicator, node: Communicator, *, only_weights: bool) -> None:
        """See `verified`."""
        self._comm = comm
        ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
        readers = _readers(self._files_of, comm.size)
        copied = [file for file in readers if not (only_weights and _ONLY_FOR_TRAINING.search(kind_of(file)))]
        sizes = {file: self._files[file]["bytes"] for file in copied}
        own = [file for file in self._files if readers.get(file, 0) == comm.rank]
        try:
            self._copy = NodeCopy(comm, node, sizes, readers)
        except SharedMemoryError as error:
            self._give_up_copy(error)
        extents = ranks.collect(lambda: self._verify_files(own, sizes))
        self._extents = {file: extents[readers[file]][file] for file in sizes}
        try:
            if self._copy:
                self._copy.check()
        except SharedMemoryError as error:
            self._give_up_copy(error)
        ranks.each(lambda: self._check_headers(own))
        # A script may read tracked objects on some ranks only, so they are sent before it can.
        is_own = not only_weights and self.state.get("tracked", {}).get("world_size") == comm.size
        kinds = "tracked", f"tracked-{comm.rank if is_own else 0:04d}"
        if any(kind.startswith("tracked") for kind in self._files_of):
            self.prefetch((name, None) for kind in kinds for name in self._arrays_of.get(kind, ()))

    def check_folders(self, rank: int = 0, num_ranks: int = 1, *, only_sizes: bool = False) -> Checkpoint:
        """Check a rank's share of the files that libraries have written. Raises CheckpointError. Returns itself."""
        checksums = self.state.get(manifest.LIBRARY_CHECKSUMS, {})
        if checksums and checksums.get("format") != library_files.CHECKSUMS_FORMAT:
            raise CheckpointError(f"{self.path}: its {manifest.LIBRARY_CHECKSUMS} need a newer version of hpctrain")
        for name, sizes in self.state.get(manifest.LIBRARY_FOLDERS, {}).items():
            folder = Path(self.path, name).absolute()
            hashes = checksums.get("sha256", {}).get(name, {})
            try:
                for file in library_files.files_of_rank(sizes, rank, num_ranks):
                    library_files.check_file(
                        afresh(folder / file), sizes[file], None if only_sizes else hashes.get(file)
                    )
                if rank == 0 and not hashes:
                    library_files.check_without_checksums(folder, sizes, self.written)
            except OSError as error:
                raise CheckpointError(f"{error.filename or folder} cannot be read: {error.strerror}") from None
        return self

    @property
    def weights_digest(self) -> str:
        """A text that differs between checkpoints with other weights."""
        hashes = [self._files[file].get("sha256") or self._save for file in self._weight_files()]
        return hashlib.sha256(repr([self.step, hashes]).encode()).hexdigest()[:16]

    def hold_weights(self) -> None:
        """Keep the files of the weights open, because a running job may prune them. Raises CheckpointError."""
        for file in () if self._copy else self._weight_files():
            with self._reading(file, _MOST_HELD_FILES):
                pass

    def _weight_files(self) -> list[str]:
        return [file for kind in ("tracked", "tracked-0000", "ema", "model") for file in self._files_of.get(kind, ())]

    @contextmanager
    def _reading(self, file: str, most_open: int = _MOST_OPEN_FILES) -> Iterator[BinaryIO]:
        """A file, at its start. The first ones stay open, so a running job may prune the checkpoint meanwhile."""
        try:
            if file not in self._opened and len(self._opened) < most_open:
                self._opened[file] = self._closing.enter_context(self._open(file))
            kept = self._opened.get(file)
            with nullcontext(kept) if kept else self._open(file) as opened:
                opened.seek(0)
                yield opened
        except OSError as error:
            raise CheckpointError(f"{self.path}: {file} cannot be read: {error.strerror}") from error

    def _reading_span(self, span: FileSpan) -> AbstractContextManager[BinaryIO]:
        """The file of a span, at its start: from the memory of the node if that has the span."""
        if self._copy and self._copy.has(span):
            return self._copy.open(span.file, self._extents[span.file][1])
        return self._reading(span.file)

    def _tensors(self, file: str) -> dict[str, int]:
        """The position of each tensor in a file, after a comparison with the manifest."""
        if file not in self._positions:
            header_bytes, _ = self._extents.get(file, (0, 0))
            try:
                with self._reading_span(FileSpan(file, 0, header_bytes)) as opened:
                    self._positions[file] = find_tensors(opened, self._listed(file))
            except ValueError as error:
                raise CheckpointError(f"{self.path}: {file} {error}") from None
        return self._positions[file]

    def _listed(self, file: str) -> dict[str, dict[str, Any]]:
        """The dtype and shape of each tensor that the manifest places in a file."""
        with_unused: dict[str, dict[str, Any]] = self._files[file].get("tensors", {})
        kind = kind_of(file)
        number, arrays = self._files_of[kind].index(file), {name: self.arrays[name] for name in self._arrays_of[kind]}
        parts = {stored: stored.parts_in(number) for stored in set(arrays.values())}
        return with_unused | {
            tensor_name(name, stored.shape, part.slices): {"dtype": stored.dtype, "shape": [*part.shape]}
            for name, stored in arrays.items()
            for part in parts[stored]
        }


def verified(
    storage: Storage, name: str, comm: Communicator, node: Communicator | None = None, *, only_weights: bool = False
) -> Checkpoint:
    """A checkpoint, after the ranks have verified every byte, each a part of the files. All ranks.

    With `node`, the ranks that share this one's memory, the bytes stay there if they fit, until they are read or
    `release` is called. `only_weights`: not those that only training needs.

    Raises CheckpointError, the same on every rank, with the name of the damaged file and the reason.
    """
    ranks = RankGroup(comm.rank, comm.size, comm.gather_objects)
    afresh(storage.location(name))  # a step that is saved again has the same name

    def read_description() -> tuple[dict[str, Any], bytes]:
        content = _checked_manifest(storage, name)
        return content, _state_bytes(storage, name, content)

    content, state = ranks.once(read_description)
    checkpoint = ranks.each(lambda: Checkpoint(storage, name, content, state))
    try:
        if node:
            checkpoint._verify_into_copy(comm, node, only_weights=only_weights)
        else:
            ranks.each(lambda: checkpoint.verify(comm.rank, comm.size))
        if manifest.LIBRARY_FOLDERS in checkpoint.state:
            ranks.each(lambda: checkpoint.check_folders(comm.rank, comm.size))
    except CheckpointError:
        checkpoint.release()
        raise
    return checkpoint


def read(
    path: Path,
    comm: Communicator,
    key: SecretKey | None = None,
    node: Communicator | None = None,
    *,
    only_weights: bool = False,
) -> Checkpoint:
    """The `verified` checkpoint in the directory `path`. All ranks."""
    return verified(Folder(path.parent, key), path.name, comm, node, only_weights=only_weights)


def newest(
    storage: Storage, comm: Communicator, node: Communicator | None = None, *, only_weights: bool = False
) -> tuple[Checkpoint | None, list[str]]:
    """The `verified` checkpoint that was written last, or None, and a message for each damaged one that is newer.

    All ranks; they try those that rank 0 lists. An encrypted one that was changed is not skipped, because the run would
    go back without the user's consent: that raises AuthenticationError.
    """
    if storage.key:
        RankGroup(comm.rank, comm.size, comm.gather_objects).each(
            lambda: None if comm.rank else authenticate_all(storage)
        )
    skipped: list[str] = []
    for name in comm.gather_objects(manifest.newest_first(storage) if comm.rank == 0 else [])[0]:
        try:
            return verified(storage, name, comm, node, only_weights=only_weights), skipped
        except CheckpointError as error:
            skipped.append(
                warning("checkpoint-skipped", f"checkpoint of step {manifest.step_of(name)} skipped: {error}")
            )
    return None, skipped


def authenticate_all(storage: Storage) -> None:
    """Raise AuthenticationError if any manifest was changed: each has a say in which checkpoint is the newest."""
    for name in storage.names():
        with suppress(CheckpointError):  # pruned meanwhile
            _checked_manifest(storage, name)


def _checked_manifest(storage: Storage, name: str) -> dict[str, Any]:
    try:
        content = manifest.load(storage, name)
        manifest.authenticate(storage, name, content)
        manifest.check_sizes(storage, name, content)
    except CheckpointError as error:
        if storage.key and name in storage.names():
            raise AuthenticationError(str(error)) from None
        raise
    return content


def _open(storage: Storage, name: str, context: Context, file: str) -> BinaryIO:
    opened = storage.open(name, file)
    return storage.key.reader(opened, context, f"{storage.location(name)}: {file}") if storage.key else opened


def _state_bytes(storage: Storage, name: str, content: Mapping[str, Any]) -> bytes:
    context = manifest.file_context(content["step"], content.get("save", ""), manifest.STATE)
    try:
        with _open(storage, name, context, manifest.STATE) as opened:
            return opened.read()
    except OSError as error:
        raise CheckpointError(f"{storage.location(name)}: {manifest.STATE} cannot be read: {error}") from error


def _readers(files_of: Mapping[str, list[str]], num_ranks: int) -> dict[str, int]:
    """The rank that reads each file of arrays. On the mesh that saved them, a file of shards gets its writer."""
    readers = {}
    for number, (kind, files) in enumerate(files_of.items()):
        owner = _OF_ONE_RANK.search(kind)
        first = int(owner[1]) % num_ranks if owner else number % max(1, num_ranks // len(files))
        for index, file in enumerate(files):
            readers[file] = (first + index * num_ranks // len(files)) % num_ranks
    return readers


def _arrays(path: Location, content: Mapping[str, Any], files_of: Mapping[str, list[str]]) -> dict[str, StoredArray]:
    """All arrays by name. Raises CheckpointError if a part of one is missing, or the manifest is inconsistent."""
    try:
        arrays = stored_arrays(content)
        if any(stored.num_files > len(files_of[name.partition("/")[0]]) for name, stored in arrays.items()):
            raise ValueError("a part has no file")
    except (AttributeError, LookupError, OverflowError, TypeError, ValueError) as error:
        raise CheckpointError(f"{path}: {manifest.NAME} is damaged: it has no valid list of tensors") from error
    room = sum(entry["bytes"] for entry in content["files"].values())
    for name, stored in arrays.items():
        if stored.num_bytes > room:
            raise CheckpointError(f"{path}: {name} needs {stored.num_bytes:,} bytes, but the files have {room:,}")
        if stored.num_stored < prod(stored.shape):
            raise CheckpointError(f"{path}: {name} has only {stored.num_stored:,} of {prod(stored.shape):,} elements")
    return arrays
