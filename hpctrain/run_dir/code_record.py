"""`CodeRecord`: checksums of the user's files that a launch has used, and the comparison of two such records.

A resume, a queued job, a sweep and a study all find edits with it. A module is known by its name, so a project may
move. Each file has two checksums, of its bytes and of its code, and counts as edited only if both differ. The second
ignores comments and layout, but depends on the version of Python.
"""

from __future__ import annotations

import ast
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any
from zlib import crc32

from hpctrain.base.own_modules import file_of, is_library
from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import manifest
from hpctrain.errors import HpctrainError
from hpctrain.run_dir.run_dir import RunDir

FORMAT = 1
MAX_FILE_BYTES = 2**20  # a longer file holds data, not code or settings
MOST_PARSED_BYTES = 2**19  # parsing would delay each start: in further files, comments count too
CONFIGURATION = re.compile(r"(?i)conf(?!us)|cfg|setting|param|recipe")
_PACKAGE = Path(__file__).parents[1]
_SETTINGS_SUFFIXES = (".json", ".toml", ".yaml", ".yml")


@dataclass
class CodeRecord:
    """Files by name: that of a module, or else the path.

    Attributes:
        checksums: of the bytes and of the code of each file. A record of an earlier release may have only the first.
        paths: relative to the working directory if they lie in it. The records in checkpoints have none.
    """

    checksums: dict[str, list[int]] = field(default_factory=dict)
    paths: dict[str, str] = field(default_factory=dict)
    _num_bytes: int = 0

    def add(self, name: str, path: Path, content: bytes) -> None:
        """Record a file with this content."""
        of_bytes = of_code = crc32(content)
        if path.suffix == ".py":
            self._num_bytes += len(content)
            if self._num_bytes <= MOST_PARSED_BYTES:
                with suppress(SyntaxError, ValueError, RecursionError):
                    of_code = _checksum_of_code(content)
        self.checksums[name] = [of_bytes, of_code]
        self.paths[name] = str(path).removeprefix(f"{Path.cwd()}/")

    def add_modules(self, names: Iterable[str] | None = None) -> None:
        """Add the user's modules among these, or among all imported ones.

        A module is read once, because later edits do not reach a process that has imported it.
        """
        new = set(sys.modules if names is None else names) - {*self.checksums, "__mp_main__"}
        own = [name for name in new if file_of(name).endswith(".py") and not is_library(name)]
        for name in sorted(own, key=lambda name: (name.count("."), name)):
            path = Path(file_of(name))
            if not path.is_relative_to(_PACKAGE):  # __main__ may be a command
                with suppress(OSError):
                    self.add(name, path, path.read_bytes())

    def add_settings(self, launch_time: float) -> None:
        """Add the files of settings among a script's arguments. One that was written since the launch is an output."""
        for option, word in pairwise(sys.argv):
            path = Path(word.rpartition("=")[2])
            may_be_results = path.suffix == ".json" and not CONFIGURATION.search(f"{option} {word}")
            if path.suffix in _SETTINGS_SUFFIXES and not may_be_results:
                with suppress(OSError):
                    if _is_small_file(path) and path.stat().st_ctime < launch_time:
                        self.add(str(path), path, path.read_bytes())

    def edited_since(self, *earlier: CodeRecord) -> list[str]:
        """The files whose content is in none of the earlier records that have them, as paths for a message."""
        edited = set()
        for name, now in self.checksums.items():
            before = [record.checksums[name] for record in earlier if name in record.checksums]
            is_known = any(old == new for checksums in before for old, new in zip(checksums, now, strict=False))
            if before and not is_known:
                edited.add(self._short_path(name))
        return sorted(edited)

    def _short_path(self, name: str) -> str:
        """That of a module begins at its package."""
        path = Path(self.paths.get(name, f"{name.replace('.', '/')}.py"))
        if name.endswith((".py", *_SETTINGS_SUFFIXES)) or "/" in name:
            return str(path)
        depth = len(name.split(".")) + (path.name == "__init__.py")
        return "/".join(path.parts[-depth:])

    def entry(self) -> dict[str, Any]:
        """The value of `code` in summary.json."""
        return {"format": FORMAT, "checksums": {**self.checksums}, "paths": {**self.paths}}


def recorded_code(run_dir: RunDir, summary: Mapping[str, Any]) -> CodeRecord:
    """The record of a finished run. One of 0.5.0 has it in its last checkpoint, unless that is encrypted."""
    entry = summary.get("code") or {}
    if entry.get("format") == FORMAT:
        return CodeRecord(entry["checksums"], entry["paths"])
    with suppress(HpctrainError, OSError, LookupError):
        name = manifest.newest_first(run_dir.storage)[0]
        state = read_json_object(run_dir.checkpoints / name / manifest.STATE) or {}
        return CodeRecord(state["fingerprints"]["files"])
    return CodeRecord()


def code_on_disk(records: Iterable[CodeRecord], program: Path | None) -> CodeRecord:
    """The record of the same files as they are now. `program` is the script or the job file."""
    paths: dict[str, str] = {}
    for record in records:
        paths = dict.fromkeys(record.checksums, "") | paths | record.paths
    present = CodeRecord()
    for name, recorded_path in paths.items():
        with suppress(OSError, StopIteration):  # a launch that needs a missing file fails by itself
            path = next(filter(Path.is_file, _places_of(name, recorded_path, program)))
            present.add(name, path, path.read_bytes())
    return present


def _places_of(name: str, recorded_path: str, program: Path | None) -> Iterator[Path]:
    """Where a file may be, also after a move, or seen from another working directory."""
    yield Path(recorded_path)
    if name == "__main__" and program:
        yield program
    elif not name.startswith("__"):
        for folder in (program.parent if program else ".", ".", *sys.path):
            place = Path(folder, *name.split("."))
            yield from (Path(f"{place}.py"), place / "__init__.py")


def checksum_of_program() -> int:
    """That of the script, its arguments, and the files of settings among them. Checkpoints store it."""
    checksum = crc32(ascii(sys.argv[1:]).encode())
    settings = [word.rpartition("=")[2] for word in sys.argv[1:] if word.endswith(_SETTINGS_SUFFIXES)]
    for path in map(Path, [file_of("__main__"), *settings]):
        with suppress(OSError):
            if _is_small_file(path):
                checksum = crc32(path.read_bytes(), checksum)
    return checksum


def _is_small_file(path: Path) -> bool:
    return path.is_file() and path.stat().st_size <= MAX_FILE_BYTES


@cache
def _checksum_of_code(source: bytes) -> int:
    """Comments, docstrings and the layout do not count."""
    with warnings.catch_warnings(action="ignore"):  # Python has shown them
        module = ast.parse(source)
    for node in ast.walk(module):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node, clean=False):
            del node.body[0]
    return crc32(ast.dump(module).encode())
