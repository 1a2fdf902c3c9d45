"""`SourceFiles`: checksums of the user's modules, by which a resume sees that they were edited."""

from __future__ import annotations

import ast
import sys
import warnings
from collections import Counter
from contextlib import suppress
from functools import cache
from pathlib import Path
from zlib import crc32

from hpctrain.base.own_modules import file_of, is_library, is_of_script

_MOST_PARSED_BYTES = 2**19  # parsing would delay each start: in further files, comments count too
_PACKAGE = Path(__file__).parents[2]


class SourceFiles:
    """A file is known by the name of its module, so a project may move.

    Attributes:
        saved, present: the checksum of each one's bytes, and that of its code, which depends on the version of Python.
    """

    def __init__(self) -> None:
        self.saved: dict[str, list[int]] = {}
        self.present: dict[str, list[int]] = {}
        self._num_bytes = 0

    def look(self) -> None:
        """Add the modules that were imported since the last call. Later edits of the others do not reach this start."""
        names = filter(is_of_script, sys.modules.keys() - self.present.keys())
        for name in sorted(names, key=lambda name: (name.count("."), name)):
            file = Path(file_of(name))
            if file.suffix != ".py" or is_library(name) or file.is_relative_to(_PACKAGE):  # __main__ may be a command
                continue
            with suppress(OSError, SyntaxError, ValueError, RecursionError):
                source = file.read_bytes()
                self._num_bytes += len(source)
                of_code = _checksum_of_code if self._num_bytes <= _MOST_PARSED_BYTES else crc32
                self.present[name] = [crc32(source), of_code(source)]

    def edited(self) -> list[str]:
        """Return the files that have other code than at the save."""
        files = set()
        for name in self.saved.keys() & self.present.keys():
            if all(before != now for before, now in zip(self.saved[name], self.present[name], strict=True)):
                parts = Path(file_of(name)).parts
                depth = len(name.split(".")) + (parts[-1] == "__init__.py")
                files.add("/".join(parts[-depth:]))
        return sorted(files)


def without_large_packages(modules: set[str]) -> set[str]:
    """Those count as installed: the analysis of a framework that lies beside the script would take minutes."""
    sizes: Counter[str] = Counter()
    for name in modules:
        with suppress(OSError):
            sizes[name.partition(".")[0]] += Path(file_of(name)).stat().st_size
    return {name for name in modules if sizes[name.partition(".")[0]] <= _MOST_PARSED_BYTES}


@cache
def _checksum_of_code(source: bytes) -> int:
    """Comments, docstrings and the layout do not count."""
    with warnings.catch_warnings(action="ignore"):  # Python has shown them
        module = ast.parse(source)
    for node in ast.walk(module):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node, clean=False):
            del node.body[0]
    return crc32(ast.dump(module).encode())
