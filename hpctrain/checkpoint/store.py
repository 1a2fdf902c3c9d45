"""The directory with the checkpoints of a run: which exist, which is the newest, and how one gets its name.

    checkpoints/
      step-00000100/
        model.safetensors  optimizer.safetensors   arrays; or several files of each kind, see `writer`
        rank-0003.safetensors                      state of a single rank, for some strategies
        state.json                                 plain numbers and strings
        manifest.json                              list of all files (see `manifest`)
      .step-00000200.1f3a.partial/                 being written, or left by a writer that died
      .step-00000100.9c04.replaced/                moved aside briefly for a new step-00000100

A directory gets its final name by one rename, after every byte of it has been synced. One job writes into a run's
directory; any number may read. It contains no pickle, so loading a checkpoint cannot run code.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import shutil
from pathlib import Path
from typing import BinaryIO

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.reader import Checkpoint, read
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import CheckpointError
from hpctrain.whole_file import why_not_written

_TAIL_BYTES = 64 * 2**20  # of a file, for `write_back`: the system visits every cached page of the range


def newest(directory: Path, comm: Communicator) -> tuple[Checkpoint | None, list[str]]:
    """The newest complete and undamaged checkpoint in `directory`, None if there is none, and messages about skipped
    ones.

    The newest is the one written last: the highest step, unless a run was continued from an earlier one. The second
    value has a message for each damaged or incomplete checkpoint that was tried first. All ranks; the result of rank 0
    is used on all.
    """
    passed_over: list[str] = []
    for path in comm.gather_objects(found(directory) if comm.rank == 0 else [])[0]:
        try:
            return read(path, comm), passed_over
        except CheckpointError as error:
            passed_over.append(f"checkpoint of step {_step(path)} skipped: {error}")
    return None, passed_over


def prune(directory: Path, keep: int) -> None:
    """Remove all but the `keep` checkpoints written last. One rank calls it.

    A checkpoint that is visibly incomplete does not count and is left for the user to inspect.

    Raises ValueError unless keep >= 1, and CheckpointError if one cannot be removed.
    """
    if keep < 1:
        raise ValueError(f"keep is {keep}, but must be at least 1")
    try:
        for path in [path for path in found(directory) if _is_whole(path)][keep:]:
            os.rename(path, hidden(path, "partial"))
        tidy(directory)
    except OSError as error:
        why = why_not_written(error, directory)
        raise CheckpointError(f"cannot remove old checkpoints in {directory}: {why}") from error


def make(partial: Path) -> None:
    """Create the directory of a new checkpoint, and clean up after earlier writers."""
    partial.parent.mkdir(parents=True, exist_ok=True)
    tidy(partial.parent)
    partial.mkdir()


def publish(partial: Path, final: Path) -> None:
    """Give a complete checkpoint its final name; it replaces an earlier one of the same step."""
    sync(partial)
    if final.exists():
        os.rename(final, hidden(final, "replaced"))
    os.rename(partial, final)
    sync(final.parent)


def tidy(directory: Path) -> None:
    """Clean up after an interrupted writer: a replaced checkpoint returns unless the new one is in place; other files
    go.
    """
    for aside in directory.glob(".step-*.replaced"):
        final = _place(aside)
        os.rename(aside, hidden(final, "partial") if final.exists() else final)
    for partial in directory.glob(".step-*.partial"):
        shutil.rmtree(partial, ignore_errors=True)


def found(directory: Path) -> list[Path]:
    """Checkpoints in `directory`, newest first; one that was moved aside counts if no new one is in its place."""
    complete = [path for path in directory.glob("step-*") if re.fullmatch(r"step-\d{8,}", path.name)]
    aside = [path for path in directory.glob(".step-*.replaced") if not _place(path).exists()]
    return sorted(complete + aside, key=lambda path: (_sequence(path), _step(path)), reverse=True)


def next_sequence(directory: Path) -> int:
    """The place of the next checkpoint in the order of writing."""
    return 1 + max((int(order) for order in map(_sequence, found(directory)) if order < math.inf), default=0)


def hidden(final: Path, kind: str) -> Path:
    """The temporary name of a checkpoint that is being written ("partial") or replaced ("replaced")."""
    return final.with_name(f".{final.name}.{secrets.token_hex(4)}.{kind}")


def write_bytes(path: Path, content: bytes) -> None:
    """Write a file, all of it on the disk."""
    with open(path, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def write_back(file: BinaryIO) -> None:
    """Start to write the end of a growing file to disk, without waiting, and free its pages that are on disk already.

    The rest of the file reuses these pages, which is faster than taking new ones for all of it.
    """
    if hasattr(os, "posix_fadvise"):  # not on macOS
        with contextlib.suppress(OSError):  # it is only advice: errors of the disk are raised by `sync`
            os.posix_fadvise(file.fileno(), max(0, file.tell() - _TAIL_BYTES), 0, os.POSIX_FADV_DONTNEED)


def sync(path: Path) -> None:
    """Wait until a file, or the names in a directory, are on disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _sequence(path: Path) -> float:
    """Position of a checkpoint in the order of writing; an unreadable one may be the newest, and is listed first."""
    try:
        return int(manifest.load(path)["sequence"])
    except CheckpointError:
        return math.inf


def _is_whole(path: Path) -> bool:
    try:
        manifest.check_sizes(path, manifest.load(path))
    except CheckpointError:
        return False
    return True


def _place(aside: Path) -> Path:
    """The final name of a checkpoint that was moved aside."""
    return aside.with_name(aside.name.split(".")[1])


def _step(path: Path) -> int:
    return int(path.name.lstrip(".").split(".")[0].removeprefix("step-"))
