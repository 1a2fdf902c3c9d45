"""`CodeRecord`: checksums of the user's files that a launch has used, and the comparison of two such records.

A resume, a queued job, a sweep and a study all find edits with it. A module is known by its name, so a project may
move. Each file has two checksums, of its bytes and of its code, and counts as edited only if both differ. The second
ignores comments and layout, but depends on the version of Python.
"""

from __future__ import annotations

import ast
import sys
import warnings
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any
from zlib import crc32

from hpctrain.base.own_modules import file_of, is_library

FORMAT = 1
MAX_FILE_BYTES = 2**20  # a longer file holds data, not code or settings
MOST_PARSED_BYTES = 2**19  # parsing would delay each start: in further files, comments count too
_PACKAGE = Path(__file__).parents[1]


@dataclass
class CodeRecord:
    """Files by name: that of a module, or else a path with a slash.

    Attributes:
        checksums: of the bytes and of the code of each file. A record of an earlier release may have only the first.
        paths: relative to the working directory if they lie in it. The records in checkpoints have none.
        change_times: the ctime of each file that this process has read.
    """

    checksums: dict[str, list[int]] = field(default_factory=dict)
    paths: dict[str, str] = field(default_factory=dict)
    change_times: dict[str, float] = field(default_factory=dict)
    _num_bytes: int = 0

    def add(self, name: str, path: Path, content: bytes) -> None:
        """Record a file with this content."""
        of_bytes = of_code = crc32(content)
        if path.suffix == ".py":
            self._num_bytes += len(content)
            if self._num_bytes <= MOST_PARSED_BYTES:
                with suppress(SyntaxError, ValueError, RecursionError):
                    of_code = _checksum_of_code(content)
        self.paths[name] = str(path).removeprefix(f"{Path.cwd()}/")
        self.checksums[name] = [of_bytes, of_code]
        self.change_times[name] = path.stat().st_ctime

    def add_modules(self, names: Iterable[str] | None = None) -> None:
        """Add the user's modules among these, or among all imported ones.

        A module is read once, because later edits do not reach a process that has imported it.
        """
        new = set(sys.modules if names is None else names) - {*self.checksums, "__mp_main__"}
        own = [name for name in new if not is_library(name) and file_of(name).endswith(".py")]
        for name in sorted(own, key=lambda name: (name.count("."), name)):
            path = Path(file_of(name))
            if not path.is_relative_to(_PACKAGE):  # __main__ may be a command
                with suppress(OSError):
                    self.add(name, path, path.read_bytes())

    def add_files(self, paths: Iterable[Path], folder: Path = Path()) -> None:
        """Add files of settings. Each is known by its path below the folder, which stays if the project moves."""
        for path in paths:
            with suppress(OSError):
                if f"./{path}" not in self.checksums and _is_small_file(folder / path):
                    self.add(f"./{path}", folder / path, (folder / path).read_bytes())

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
        if "/" in name:
            return str(path)
        depth = len(name.split(".")) + (path.name == "__init__.py")
        return "/".join(path.parts[-depth:])


def summary_entry(records: Iterable[CodeRecord], launch_time: float) -> dict[str, Any]:
    """The value of `code` in summary.json. A file that the launch wrote before it read it is no input."""
    checksums, paths = {}, {}
    for record in records:
        for name, change_time in record.change_times.items():
            if change_time <= launch_time:
                checksums[name], paths[name] = record.checksums[name], record.paths[name]
    return {"format": FORMAT, "checksums": checksums, "paths": paths}


def checksum_of_program() -> int:
    """That of the script, its arguments, and the files of settings among them. Checkpoints store it."""
    checksum = crc32(ascii(sys.argv[1:]).encode())
    settings = [word.rpartition("=")[2] for word in sys.argv[1:] if word.endswith((".json", ".toml", ".yaml", ".yml"))]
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
