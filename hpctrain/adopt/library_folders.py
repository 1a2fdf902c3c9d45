"""`LibraryFolders`: folders in which a library saves a call by itself, as parts of the run's checkpoints.

    checkpoints/.library-NAME.1f3a/    while the library writes it; ignored by a resume
    checkpoints/step-00000100/NAME/    moved into the next checkpoint before that is published

Later checkpoints get hard links to its files. So a folder is complete if its checkpoint is, and it is moved, set aside
and pruned with that. The state of a checkpoint lists the files: see `checkpoint/library_files.py`.
"""

from __future__ import annotations

import operator
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from hpctrain.base.fresh_files import afresh, fresh_status
from hpctrain.base.whole_file import link_or_copy, why_not_written
from hpctrain.checkpoint.folder import Folder, sync_path
from hpctrain.checkpoint.library_files import CHECKSUMS_FORMAT, check_file, files_of_rank, reported_shards, sha256_of
from hpctrain.checkpoint.manifest import LIBRARY_CHECKSUMS, LIBRARY_FOLDERS
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checkpoint.storage import Location
from hpctrain.errors import CheckpointError, SettingsError
from hpctrain.run.run_state import RunState

_UNPUBLISHED = ".library-"


class LibraryFolders:
    """An adapter calls `use` when such a call begins, and `writing` before each of its checkpoints. All ranks.

    It keeps only the folder's name in its own state, and asks for the `path` to load from it.
    """

    def __init__(self, run: RunState) -> None:
        """The run has found its checkpoint. Raises SettingsError."""
        self._run = run
        self._sizes: dict[str, dict[str, int]] = {}  # by folder, and by the path of a file in it
        self._hashes: dict[str, dict[str, str]] = {}
        self._paths: dict[str, Path] = {}
        self._is_announced = False
        self._report_published = run.saver.on_published
        if run.checkpoint and LIBRARY_FOLDERS in run.checkpoint.state:
            if run.run_dir.key:
                raise SettingsError(
                    f"{run.checkpoint.path} has weights in a library's own files, which cannot be encrypted: resume "
                    "it without encryption"
                )
            self._sizes = dict(run.checkpoint.state[LIBRARY_FOLDERS])
            self._hashes = dict(run.checkpoint.state.get(LIBRARY_CHECKSUMS, {}).get("sha256", {}))
            self._paths = {name: Path(run.checkpoint.path, name).absolute() for name in self._sizes}
            self._join_saves()

    def use(self, library: str, reason: str) -> None:
        """Begin to save in this way, and say so once. `reason` follows "because". Not for an encrypted run."""
        assert not self._run.run_dir.key, "the library would write plain weights"
        self._join_saves()
        if not self._is_announced:
            self._is_announced = True
            self._run.note(
                f"{library} writes and loads the checkpoints' weights in its own format, because {reason}. They get no "
                "snapshots in memory, background writes, backup, encryption or export"
            )

    def _join_saves(self) -> None:
        saver = self._run.saver
        saver.only_in_storage()
        saver.storage = _FolderWithAdditions(self._run.run_dir.checkpoints, heads={}, add=self._add_to)
        saver.on_published = self._on_published

    @contextmanager
    def writing(self, name: str) -> Iterator[Path]:
        """Context in which the library fills an empty folder. From the next checkpoint on it replaces that of `name`.

        Raises CheckpointError.
        """
        run, began = self._run, time.monotonic()
        world, ranks = run.world, run.session.world.ranks
        folder = ranks.once(lambda: self._create(name))
        yield afresh(folder)
        world.comm.idle_barrier()
        files = ranks.merged(lambda: self._flush(folder), operator.or_)
        entries = ranks.merged(lambda: _describe(folder, files_of_rank(files, ranks.rank, ranks.size)), operator.or_)
        self._sizes[name] = {file: size for file, (size, _) in entries.items()}
        self._hashes[name] = {file: sha256 for file, (_, sha256) in entries.items()}
        self._paths[name] = folder
        run.saver.add_cost(time.monotonic() - began)

    def __contains__(self, name: str) -> bool:
        return name in self._paths

    def path(self, name: str) -> Path:
        """Return where the folder is until the next checkpoint. Its files must not be changed. Any rank."""
        return afresh(self._paths[name])

    def forget(self, name: str) -> None:
        """Leave the folder, if there is one, out of later checkpoints."""
        self._sizes.pop(name, None)
        self._hashes.pop(name, None)
        self._paths.pop(name, None)

    def state(self) -> CheckpointState:
        """Return the entries for the state of a checkpoint; none if there are no folders."""
        checksums = {"format": CHECKSUMS_FORMAT, "sha256": dict(self._hashes)}
        return {LIBRARY_FOLDERS: dict(self._sizes), LIBRARY_CHECKSUMS: checksums} if self._sizes else {}

    def _create(self, name: str) -> Path:
        # On NFS, other nodes would follow a name that was used before into the previous checkpoint.
        folder = self._run.run_dir.checkpoints / f"{_UNPUBLISHED}{name}.{secrets.token_hex(4)}"
        with _explaining(folder):
            folder.mkdir(parents=True)
            needed = {**self._paths, name: folder}.values()
            for earlier in folder.parent.glob(f"{_UNPUBLISHED}*"):  # a killed start leaves one
                if earlier not in needed:
                    shutil.rmtree(earlier, ignore_errors=True)  # NFS keeps files that are still open
        return folder

    def _flush(self, folder: Path) -> set[str]:
        """Return the files that this node knows of, on its first rank. A node flushes only its own cache."""
        world = self._run.world
        if world.topology.local_rank(world.rank):
            return set()
        with _explaining(folder):
            _sync_tree(folder)
            files = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
            if world.rank == 0:
                self._run.settings.run.access.restrict_tree(folder)  # a library may choose its own permissions
                files |= reported_shards(folder, files)
        return files

    def _add_to(self, draft: Path) -> None:
        """Only rank 0 publishes, and only if it has the files of all ranks. Raises OSError and CheckpointError."""
        for name, path in self._paths.items():
            if path.name.startswith(_UNPUBLISHED):
                path.rename(draft / name)
            else:
                shutil.copytree(path, draft / name, copy_function=_link_and_renew)
                _sync_tree(draft / name)
            for file, size in self._sizes[name].items():
                check_file(draft / name / file, size)

    def _on_published(self, step: int, location: Location) -> None:
        self._paths = {name: Path(location, name) for name in self._paths}
        self._report_published(step, location)


@dataclass(frozen=True)
class _FolderWithAdditions(Folder):
    add: Callable[[Path], None] = lambda draft: None

    def publish(self, draft: str, name: str) -> None:
        self.add(Path(draft))
        super().publish(draft, name)


def _link_and_renew(source: str, target: str) -> None:
    link_or_copy(source, target)
    with suppress(OSError):
        os.utime(target)  # scratch file systems purge files by their age


def _describe(folder: Path, files: Iterator[str]) -> dict[str, tuple[int, str]]:
    with _explaining(folder):
        return {file: (fresh_status(afresh(folder / file)).st_size, sha256_of(folder / file)) for file in files}


def _sync_tree(folder: Path) -> None:
    for path in (*folder.rglob("*"), folder):
        sync_path(path)


@contextmanager
def _explaining(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        why = why_not_written(error, folder)
        raise CheckpointError(
            f"cannot write {error.filename or folder}: {why}. Earlier checkpoints are not affected"
        ) from error
