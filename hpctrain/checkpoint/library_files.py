"""Checks the files that a library has written into a checkpoint against the sizes and checksums in its state."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hpctrain.base.fresh_files import fresh_status
from hpctrain.checkpoint import manifest
from hpctrain.errors import CheckpointError

CHECKSUMS_FORMAT = 1
_SHARD = r"__(\d+)_\d+\.distcp"  # of torch.distributed.checkpoint, with the rank that wrote it
_INDEX = ".metadata"
_SKEW_SECONDS = 5  # between the clocks of nodes, which some file systems use for the times of files


def files_of_rank(files: Collection[str], rank: int, num_ranks: int) -> Iterator[str]:
    """Yield the files that this rank hashes. A shard goes to its writer, whose node may still have it in memory."""
    for number, file in enumerate(sorted(files)):
        shard = re.search(_SHARD, file)
        owner = int(shard[1]) if shard else number
        if owner % num_ranks == rank:
            yield file


def reported_shards(folder: Path, files: Collection[str]) -> set[str]:
    """Return the shards that ranks have reported to torch. Its index is a pickle, so it is searched and not loaded."""
    shards: set[str] = set()
    for file in map(Path, files):
        if file.name == _INDEX:
            names = {match[0] for match in re.finditer(_SHARD.encode(), (folder / file).read_bytes())}
            shards.update(str(file.with_name(name.decode())) for name in names)
    return shards


def sha256_of(path: Path) -> str:
    """Read and hash a file. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def check_file(path: Path, num_bytes: int, sha256: str | None = None) -> None:
    """Raise CheckpointError if the file differs, and OSError if it is missing."""
    size = fresh_status(path).st_size
    if size != num_bytes:
        raise CheckpointError(f"{path} is damaged: it has {size:,} bytes of {num_bytes:,}")
    if size and sha256 and sha256_of(path) != sha256:
        raise CheckpointError(f"{path} is damaged or was replaced: its SHA-256 is not that of the saved file")


def has_saved_sizes(checkpoint: Path) -> bool:
    """Whether no file of a library is missing or cut short. True if the state cannot tell, as when it is encrypted."""
    try:
        folders = json.loads((checkpoint / manifest.STATE).read_bytes()).get(manifest.LIBRARY_FOLDERS, {})
    except (OSError, ValueError):
        return True
    try:
        for name, sizes in folders.items():
            for file, num_bytes in sizes.items():
                check_file(checkpoint / name / file, num_bytes)
    except (OSError, CheckpointError):
        return False
    return True


def check_without_checksums(folder: Path, sizes: Mapping[str, int], written: str) -> None:
    """Raise like `check_file` if a node wrote its shard into the previous checkpoint, as was possible on NFS."""
    published = folder.with_name(manifest.NAME).stat().st_mtime
    has_original_times = abs(published - datetime.fromisoformat(f"{written}Z").timestamp()) < 60
    lost_by_next = _lost_by_next_save(folder)
    shards = sorted(reported_shards(folder, sizes))
    late = [shard for shard in shards if (folder / shard).stat().st_mtime - _SKEW_SECONDS > published]
    if late == shards or not has_original_times:  # a copy: the node of rank 0 never misplaced its shards
        late = []
    for shard in shards:
        path, index = folder / shard, (folder / shard).with_name(_INDEX)
        problem = f"{path} seems to have been replaced by the shard of a later step"
        if shard in lost_by_next:
            raise CheckpointError(problem)
        if shard in late and published > index.stat().st_mtime:  # links from later checkpoints renew all times
            raise CheckpointError(f"{problem}, since it is newer than its checkpoint. If you copied it: touch {index}")


def _lost_by_next_save(folder: Path) -> set[str]:
    with suppress(OSError, ValueError, LookupError, TypeError):  # there is none, or it is damaged in another way
        following = min(path for path in folder.parents[1].glob("step-*") if path > folder.parent)
        sizes = json.loads((following / manifest.STATE).read_bytes())[manifest.LIBRARY_FOLDERS][folder.name]
        return reported_shards(following / folder.name, sizes) - set(sizes)
    return set()
