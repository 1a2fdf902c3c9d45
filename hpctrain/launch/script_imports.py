"""Finds out, by reading them, whether a script or the modules beside it import hpctrain."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator
from pathlib import Path

_MOST_FILES = 200  # the ranks notice an import that is missed here


def imports_hpctrain(script: Path, root: Path) -> bool:
    """`root`: the folder in which Python looks for the script's own modules."""
    files = [script]
    for file in files:
        for folder, names in _imports(file, root):
            if names[:1] == ["hpctrain"]:
                return True
            for name in names:
                folder = folder / name
                for module in (folder / "__init__.py", folder.with_suffix(".py")):
                    if len(files) < _MOST_FILES and module not in files and module.is_file():
                        files.append(module)
    return False


def _imports(file: Path, root: Path) -> Iterator[tuple[Path, list[str]]]:
    """The parts of each imported name, with the folder that it is relative to."""
    try:
        with warnings.catch_warnings(action="ignore"):
            syntax = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return
    for node in ast.walk(syntax):
        if isinstance(node, ast.Import):
            yield from ((root, alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            folder = file.parents[: node.level][-1] if node.level else root
            package = node.module.split(".") if node.module else []
            yield from ((folder, [*package, alias.name]) for alias in node.names)
