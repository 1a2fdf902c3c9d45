"""Staging: copies the environment, the code and the data of a job to its nodes."""

from __future__ import annotations

import platform
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypeVar

import numpy as np

from hpctrain.collectives.broadcast import broadcast
from hpctrain.comm.communicator import Communicator
from hpctrain.job.settings import Data, Run
from hpctrain.run_dir.run_dir import RUNS
from hpctrain.security.access import Access
from hpctrain.services.stage.archive import archive_path, pack, read, stream, unpack
from hpctrain.services.stage.bundle import Bundle, bundle, code_roots, data_roots, environment_roots, is_environment
from hpctrain.services.stage.node_cache import Copy, NodeCache
from hpctrain.services.stage.staged import StagedCopies, StagedCopy

T = TypeVar("T")

_ARCHIVES = ".hpctrain-archives"  # beside the lib of an environment, or among the runs
_MOST_NOTES = 4  # maximum number of notes on nodes without a copy
_PACKAGE = Path(__file__).parents[2]
_FAILED = -1  # sent by `broadcast_stream` instead of a length


@dataclass(frozen=True)
class Roots:
    """Folders and files to copy: absolute paths by kind."""

    environment: Sequence[Path]
    code: Sequence[Path]
    data: Sequence[Path]
    environment_without_torch: Sequence[Path] = ()

    @classmethod
    def of(cls, data: Data, engine: str) -> Roots:
        """The roots for this process and the data of a job with this `model.engine`.

        Torch is most of an environment, and omitted if not needed.
        """
        environment = environment_roots()
        code = code_roots(_PACKAGE, environment)
        files = data_roots(data.source, (data.path, data.test_path))
        if engine == "torch":
            return cls(environment, code, files)
        return cls((), code, files, environment)


def stage(comm: Communicator, run: Run, roots: Roots) -> StagedCopies:
    """Copy the files below the `roots` of rank 0 to every node that lacks them. All ranks must call it.

    One rank of each node writes into run.stage_dir of that node. A node that cannot store a copy continues without it,
    with a note. Release the copies with `StagedCopies.release`.
    """
    cache = NodeCache(Path(run.stage_dir or tempfile.gettempdir()))
    node = comm.split_by_node()
    leaders = comm.split(int(node.rank > 0), comm.rank)
    stager = _Stager(comm, node, leaders, cache, Access(private=bool(run.access)))
    copies: list[StagedCopy] = []
    notes: list[str] = []
    for kind, folders in asdict(_of_rank_0(comm, roots)).items():
        if folders:
            copy, said = stager.stage(kind, folders)
            notes += said
            if copy is not None:
                copies.append(StagedCopy(copy, folders))
    leaders.close()
    node.close()
    return StagedCopies(tuple(copies), tuple(notes), None if run.stage_keep else cache)


def _of_rank_0(comm: Communicator, value: T) -> T:
    """The value on rank 0. All ranks."""
    received = comm.gather_objects(value if comm.rank == 0 else None)[0]
    assert received is not None
    return received


def broadcast_stream(comm: Communicator, pieces: Iterator[bytes] | None) -> Iterator[bytes]:
    """The `pieces` that rank 0 has, on all ranks, each as soon as it has arrived. All ranks of `comm`, to the end.

    No rank holds more than one piece at a time. Raises OSError, on all ranks, where rank 0 cannot read on.
    """
    while True:
        piece, failure = b"", None
        if pieces is not None:
            try:
                piece = next(pieces, b"")
            except OSError as error:
                failure = error
        length = np.array([_FAILED if failure else len(piece)], np.int64)
        broadcast(comm, length, 0)
        if length[0] == _FAILED:
            raise failure or OSError("rank 0 cannot read the files to copy")
        if length[0] == 0:
            return
        buffer = np.frombuffer(piece, np.uint8) if piece else np.empty(length[0], np.uint8)
        broadcast(comm, buffer, 0)
        yield piece or buffer.tobytes()


@dataclass(frozen=True)
class _Stager:
    """The ranks that stage together: all, those of this node, and the first one of each node."""

    comm: Communicator
    node: Communicator
    leaders: Communicator
    cache: NodeCache
    access: Access

    def stage(self, kind: str, roots: Sequence[Path]) -> tuple[Copy | None, list[str]]:
        """Stage one bundle; return this rank's copy, if there is one, and notes for the user. All ranks."""
        began = time.perf_counter()
        found, failure = self._list(kind, roots)
        listed, failure = _of_rank_0(self.comm, (_Listed.of(found) if found else None, failure))
        if listed is None:
            return None, [f"{kind} not staged: {failure}"]
        copy, problem = self._look(listed)
        wants = self.node.rank == 0 and copy is None and not problem
        some_want = any(self.comm.gather_objects(wants))
        if some_want and self.node.rank == 0:
            pieces = broadcast_stream(self.leaders, _pieces(found) if found else None)
            copy, problem = self._receive(listed, pieces) if wants else (copy, problem)
            with suppress(OSError):  # an error of rank 0, which the other ranks know
                for _ in pieces:  # this rank still forwards pieces that it does not need
                    pass
        self.comm.idle_barrier()  # ranks that wait leave their cores to those that write
        if self.node.rank > 0:
            copy, problem = self._take(listed)
        seconds = time.perf_counter() - began
        how = f"copied to the nodes in {seconds:.1f} s" if some_want else "already on the nodes"
        gathered = self.comm.gather_objects((copy is not None, f"{platform.node()}: {problem}" if problem else ""))
        notes = [f"{listed}, {how}"] if any(has_copy for has_copy, _ in gathered) else []
        if found and (kept := next(filter(Path.exists, _archives(found)), None)):
            notes.append(f"packed for later jobs in {kept}, which may be deleted")
        return copy, [*notes, *_notes_on(kind, [said for _, said in gathered if said])]

    def _list(self, kind: str, roots: Sequence[Path]) -> tuple[Bundle | None, str]:
        """The bundle of rank 0 below `roots`, or the reason why there is none. The other ranks return nothing."""
        try:
            return (bundle(kind, roots) if self.comm.rank == 0 else None), ""
        except OSError as error:
            return None, str(error)

    def _look(self, listed: _Listed) -> tuple[Copy | None, str]:
        """The copy found by the first rank of a node; or the reason why there can be none."""
        if self.node.rank > 0:
            return None, ""
        copy, problem = self._take(listed)
        if copy is None and not problem:
            try:
                self.cache.make_room(listed.num_bytes)
            except OSError as error:
                problem = str(error)
        return copy, problem

    def _take(self, listed: _Listed) -> tuple[Copy | None, str]:
        try:
            return self.cache.acquire(listed.name), ""
        except OSError as error:
            return None, str(error)

    def _receive(self, listed: _Listed, pieces: Iterator[bytes]) -> tuple[Copy | None, str]:
        def fill(folder: Path) -> None:
            unpack(pieces, folder)
            self.access.restrict_tree(folder)

        try:
            return self.cache.make(listed.name, fill), ""
        except (OSError, tarfile.TarError) as error:
            return None, str(error)


@dataclass(frozen=True)
class _Listed:
    """Summary of a bundle for all ranks; only rank 0 has the list of files."""

    name: str
    kind: str
    num_files: int
    num_bytes: int

    @classmethod
    def of(cls, found: Bundle) -> _Listed:
        return cls(found.name, found.kind, len(found.entries), found.num_bytes)

    def __str__(self) -> str:
        return f"{self.kind}: {self.num_files:,} files, {self.num_bytes / 1e6:,.0f} MB"


def _notes_on(kind: str, problems: Sequence[str]) -> list[str]:
    """A line for each node without a copy, up to a few."""
    each = list(dict.fromkeys(problems))
    lines = [f"{kind} not staged on {problem}" for problem in each[:_MOST_NOTES]]
    return lines + [f"{kind} not staged on {len(each) - _MOST_NOTES} more nodes"] * (len(each) > _MOST_NOTES)


def _pieces(found: Bundle) -> Iterator[bytes]:
    """The archive of an environment, which is packed first if needed; anything else is packed while it is sent."""
    for path in _archives(found):
        with suppress(OSError):  # read-only, or full
            return read(pack(found, path.parent))
    return stream(found)


def _archives(found: Bundle) -> list[Path]:
    """Possible paths of the archive of a bundle, the best first; none for kinds whose archives are not kept."""
    if not found.kind.startswith("environment"):
        return []
    beside = [Path(sys.prefix) / _ARCHIVES] if is_environment(sys.prefix) else []
    return [archive_path(found, folder) for folder in (*beside, RUNS / _ARCHIVES)]
