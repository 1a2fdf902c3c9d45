"""`WriteWatch`: enters each file in a `WriteJournal`, before the program changes it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from hpctrain.base.import_hooks import after_import
from hpctrain.base.signatures import signature_of
from hpctrain.launch.rehearsal_orders import NO_RESULTS
from hpctrain.launch.saved_files import looks_like_save
from hpctrain.launch.write_journal import WriteJournal, journal_of_process

SAVES: list[str] = []
"""The files like checkpoints that this process has written since the recorder has last looked."""

# For each audit event, the places of the paths that it changes among its arguments, each with that of its dir_fd.
_CHANGED = {
    "os.rename": ((0, 2), (1, 3)),
    "os.remove": ((0, 1),),
    "os.mkdir": ((0, 2),),
    "os.symlink": ((1, 2),),
    "os.link": ((1, 3),),
}
# These write without Python's `open`: a module, its function, and the name of the second parameter, which is the path.
_WRITERS = (
    ("torch", "save", "f"),
    ("safetensors.torch", "serialize_file", "filename"),
    ("safetensors.numpy", "serialize_file", "filename"),
)
# The same for methods, with their classes. One without a `mode` always writes.
_METHODS = (
    ("h5py", "File", "__init__", "name"),
    ("pandas", "DataFrame", "to_parquet", "path"),
    ("pyarrow.parquet", "ParquetWriter", "__init__", "where"),
)


class WriteWatch:
    """It does not see what other programs write, nor other libraries in C: `FileInventory` covers those."""

    def __init__(self, journal: Path) -> None:
        """`journal` lies two levels below the folder of a rehearsal, a study or a sweep, which is not watched."""
        self._journal = WriteJournal(journal)
        self._own_folder = journal.parents[1]
        self._working_directory = Path.cwd()

    def install(self) -> None:
        """For the rest of the process."""
        sys.addaudithook(self._on_event)
        for module, function, parameter in _WRITERS:
            after_import(module, partial(self._wrap, function, parameter))
        for module, class_name, method, parameter in _METHODS:
            after_import(module, partial(self._wrap_method, class_name, method, parameter))

    def _wrap_method(self, class_name: str, name: str, parameter: str, module: ModuleType) -> None:
        kind = getattr(module, class_name)
        original = getattr(kind, name)
        signature = signature_of(original)

        @wraps(original)
        def write(*arguments: Any, **options: Any) -> Any:
            with suppress(TypeError):  # the method itself reports wrong arguments
                call = signature.bind(*arguments, **options)
                call.apply_defaults()
                target = call.arguments.get(parameter)
                if isinstance(target, str | os.PathLike) and call.arguments.get("mode", "w") in ("w", "w-", "x"):
                    self._before_write(target)
            return original(*arguments, **options)

        setattr(kind, name, write)

    def _wrap(self, function: str, parameter: str, module: ModuleType) -> None:
        original: Callable[..., Any] | None = getattr(module, function, None)
        if original is None:
            return

        @wraps(original)
        def save(*arguments: Any, **options: Any) -> Any:
            target = arguments[1] if len(arguments) > 1 else options.get(parameter)
            if not isinstance(target, os.PathLike):
                target = getattr(target, "name", target)  # of an open file
            if isinstance(target, str | os.PathLike):
                self._before_write(target, is_save=True)
            return original(*arguments, **options)

        setattr(module, function, save)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        # "r+" is left out: it is the default of numpy.memmap, so a whole data set would be copied.
        is_write = event == "os.truncate" or (event == "open" and arguments[2] & (os.O_CREAT | os.O_TRUNC))
        if is_write and not isinstance(arguments[0], int):
            self._before_write(arguments[0], appends=event == "open" and bool(arguments[2] & os.O_APPEND))
        elif event in _CHANGED:
            paths = [_absolute(arguments[path], arguments[folder]) for path, folder in _CHANGED[event]]
            if event == "os.rename" and not paths[0].is_symlink():  # a folder takes its files along
                below = [file.relative_to(paths[0]) for file in paths[0].rglob("*")]
                paths += [folder / file for folder in paths for file in below]
            for path in paths:
                if event != "os.mkdir" or not os.path.lexists(path):
                    self._add(path)

    def _before_write(self, target: Any, *, is_save: bool = False, appends: bool = False) -> None:
        path = Path(os.path.realpath(os.fsdecode(target)))
        if self._add(path, appends=appends) and (is_save or looks_like_save(path.name)):
            SAVES.append(str(path))

    def _add(self, path: Path, *, appends: bool = False) -> bool:
        """Returns whether the path may be a result of the program."""
        if path.is_relative_to(self._own_folder) or path.parts[1:2] in (("dev",), ("proc",), ("sys",)):
            return False
        # The user's own folder may be below a cache.
        if NO_RESULTS.search("/" + os.path.relpath(path, self._working_directory)):
            return False
        self._journal.add(path, appends=appends)
        return True


def watch_if_asked() -> None:
    """Keep the journal that `journal_options` have named."""
    if journal := journal_of_process():
        WriteWatch(journal).install()


def _absolute(name: Any, folder_descriptor: int | None) -> Path:
    """With the links of its folders resolved. A link in the last place is itself what is renamed or removed."""
    path = Path(os.fsdecode(name))
    if folder_descriptor is not None and folder_descriptor >= 0:
        path = Path(f"/proc/self/fd/{folder_descriptor}", path)
    return Path(os.path.realpath(path.parent), path.name)
