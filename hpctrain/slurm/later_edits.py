"""`python -m hpctrain.slurm.later_edits RECORD`: a starting job names the files that changed since its submission."""

from __future__ import annotations

import io
import json
import os
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import say
from hpctrain.base.whole_file import read_json_object, whole_file
from hpctrain.run_dir.code_record import MAX_FILE_BYTES, CodeRecord

_MOST_CHECKSUMS = 500  # further files count as changed if their time has
_MOST_LISTED = 10


def write_record(
    record: Path, files: Sequence[Path], possible_outputs: Collection[Path], frozen: Collection[Path] = ()
) -> None:
    """`possible_outputs` are compared only until the job has started. Raises OSError."""
    code, entries = _read(files[:_MOST_CHECKSUMS]), {}
    for path in files:
        of_bytes, of_code = code.checksums.get(str(path), (None, None))
        kind = {"may_be_output": path in possible_outputs, "is_frozen": path in frozen}
        entries[str(path)] = {"stamp": _stamp(path), "checksum": of_bytes, "code": of_code, **kind}
    with whole_file(record) as file:
        os.fchmod(file.fileno(), 0o600)  # a checksum would let others test guesses of a password
        file.write(json.dumps({"format": 1, "files": entries}).encode())


def name_edits(record: Path) -> None:
    """Print a warning if files have changed. It searches no folder."""
    entries = (read_json_object(afresh(record)) or {}).get("files")
    if not entries:
        return
    started = record.with_suffix(".started")
    try:
        started.touch(0o600, exist_ok=False)
        has_run = False
    except OSError:
        has_run = True
    changed: list[Path] = []
    frozen: list[Path] = []
    for name, entry in entries.items():
        path = Path(name)
        if (has_run and entry["may_be_output"]) or _stamp(path) == entry["stamp"]:
            continue
        submitted, present = CodeRecord({name: [entry["checksum"], entry.get("code")]}), _read([path])
        if not present.checksums or present.edited_since(submitted):
            (frozen if entry.get("is_frozen") else changed).append(path)
    if changed:
        say(
            f"hpctrain: warning: changed or removed since the submission: {first_paths(changed)}. The job uses these "
            "files as they are now, because they are not frozen by `submit --snapshot`",
            file=sys.stderr,
        )
    if frozen:
        say(
            f"hpctrain: warning: changed or removed since the submission: {first_paths(frozen)}. Python reads the "
            "frozen copies, but compiled libraries and other programs read these files as they are now",
            file=sys.stderr,
        )


def first_paths(paths: Sequence[Path]) -> str:
    """The first of these paths, and the number of the others."""
    names = [str(path).removeprefix(f"{Path.cwd()}/") for path in dict.fromkeys(paths)]
    text = ", ".join(names[:_MOST_LISTED]) or "none"
    if len(names) > _MOST_LISTED:
        text += f" and {len(names) - _MOST_LISTED} more"
    return text


def _stamp(path: Path) -> list[int]:
    with suppress(OSError):
        # Only an open file has fresh times on NFS. A snapshot would take `open` for a read of its copy.
        with io.FileIO(afresh(path, is_polled=True)) as file:  # an editor may have replaced it
            status = os.fstat(file.fileno())
        return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]
    return []


def _read(paths: Sequence[Path]) -> CodeRecord:
    code = CodeRecord()
    for path in paths:
        with suppress(OSError):
            if path.stat().st_size <= MAX_FILE_BYTES:
                with io.FileIO(path) as file:  # in a job with a snapshot, `open` would give the copy
                    code.add(str(path), path, file.read())
    return code


if __name__ == "__main__":
    name_edits(Path(sys.argv[1]))
