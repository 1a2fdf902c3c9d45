"""Reads the `CodeRecord` of finished runs, and compares it with the files as they are now."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import manifest
from hpctrain.errors import HpctrainError
from hpctrain.run_dir.code_record import FORMAT, CodeRecord
from hpctrain.run_dir.run_dir import RunDir


def recorded_code(run_dir: RunDir, summary: Mapping[str, Any]) -> CodeRecord:
    """The record of a finished run. If its summary lacks it, the last checkpoint has it, unless it is encrypted."""
    entry = summary.get("code") or {}
    if entry.get("format") == FORMAT:
        return CodeRecord(entry["checksums"], entry["paths"])
    with suppress(HpctrainError, OSError, LookupError):
        name = manifest.newest_first(run_dir.storage)[0]
        state = read_json_object(run_dir.checkpoints / name / manifest.STATE) or {}
        return CodeRecord(state["fingerprints"]["files"])
    return CodeRecord()


def edited_on_disk(records: Sequence[CodeRecord], program: Path | None) -> list[str]:
    """The files whose present content none of these runs had. `program` is the script or the job file.

    A name may fit several files, such as utils.py in two folders. It counts as edited only if all of them differ.
    """
    # Variants may import different files under one name.
    by_file: defaultdict[tuple[str, str], list[CodeRecord]] = defaultdict(list)
    for record in records:
        for name in record.checksums:
            by_file[name, record.paths.get(name, "")].append(record)

    edited = set()
    for (name, recorded_path), its_records in by_file.items():
        differences = []
        for path in _places_of(name, recorded_path, program):
            with suppress(OSError):  # a launch that needs a missing file fails by itself
                present = CodeRecord()
                present.add(name, path, path.read_bytes())
                differences.append(present.edited_since(*its_records))
                if not differences[-1]:
                    break
        if differences and all(differences):
            edited.update(differences[0])
    return sorted(edited)


def _places_of(name: str, recorded_path: str, program: Path | None) -> Iterator[Path]:
    """Where a file may be, also after a move, or if the script has changed its working directory."""
    folder = program.parent if program else Path()
    yield from (Path(recorded_path), folder / recorded_path)
    if name == "__main__" and program:
        yield program
    elif "/" in name:
        yield folder / name
    elif not name.startswith("__"):
        for root in (str(folder), ".", *sys.path):
            place = Path(root, *name.split("."))
            yield from (Path(f"{place}.py"), place / "__init__.py")
