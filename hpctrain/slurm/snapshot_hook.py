"""The `sitecustomize` of a code snapshot: when Python reads a frozen file, it gets the content of the copy.

All paths stay those of the project, so it does not matter how a module or a file of settings is found. Running the
copy itself would move every output and data set that a script finds by `__file__`, and miss absolute paths. Mounts need
rights that many clusters deny, and an audit hook cannot redirect.

Every Python that the job starts loads this file, so it imports only the standard library.
"""

from __future__ import annotations

import _imp
import _io
import builtins
import io
import json
import os
import posix
import stat
import sys
import time
import tokenize
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, update_wrapper
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType
from typing import Any

HOOK_FOLDER, INDEX, WRITTEN = ".python", "frozen.json", "written-files"
_HERE = os.path.dirname(__file__)
_SNAPSHOT = os.path.dirname(_HERE)
_RUN_SCRIPT = ("-c", "import sitecustomize; sitecustomize.run_script()")
_PLACE_OF_OPENER = 7  # among the arguments of open
_open, _stat, _listdir, _get_code = os.open, os.stat, os.listdir, SourceFileLoader.get_code
_access = os.access
_IS_RESOLVING = ContextVar("is_resolving", default=False)  # realpath calls lstat, which would call it again


class FrozenFiles:
    """Python's file functions for a snapshot. A file that the job changes is an output, and no longer frozen."""

    def __init__(self, files: dict[str, dict[str, Any]], other_modules: Sequence[str]) -> None:
        """`other_modules`: the files of those that were there at the submission, but are not frozen."""
        self._files, self._other_modules = files, set(other_modules)
        self._start_time = time.time()
        self._job_start_time = min(self._start_time, float(os.environ.get("SLURM_JOB_START_TIME") or "inf"))
        self._files_below: dict[str, list[str]] = {}  # for each frozen file, and each folder above it
        for file in files:
            path = file
            while os.path.basename(path):
                self._files_below.setdefault(path, []).append(file)
                path = os.path.dirname(path)
        self._code_folders = {os.path.dirname(file) for file in files if file.endswith(".py")}
        self._names = {"", ".", "..", *map(os.path.basename, self._files_below)}

    def _key(self, path: Any) -> str:
        """The path as the index would have it. Files of data are told by their names, without a system call."""
        with suppress(TypeError, ValueError, OSError):  # a descriptor, or a path that the original function refuses
            text = os.fsdecode(path)
            if text and os.path.basename(text) in self._names and not _IS_RESOLVING.get():
                if ".." not in text and os.path.abspath(text) in self._files_below:
                    return os.path.abspath(text)
                token = _IS_RESOLVING.set(True)
                try:
                    return os.path.realpath(text)
                finally:
                    _IS_RESOLVING.reset(token)
        return ""

    def _frozen_below(self, key: str) -> list[str]:
        if key not in self._files_below:
            return []
        written = set(_listdir(f"{_HERE}/{WRITTEN}"))  # unlike a look-up, a listing is fresh on NFS
        return [file for file in self._files_below[key] if self._files[file]["id"] not in written]

    def copy_of(self, path: Any) -> str:
        """The path of the copy; empty unless the file is frozen."""
        key = self._key(path)
        if key in self._files and self._frozen_below(key):
            return f"{_SNAPSHOT}/{self._files[key]['copy']}"
        return ""

    def _mark(self, kind: str, key: str) -> bool:
        """Tell all processes of the job. Returns whether this one is the first."""
        with suppress(OSError):
            os.mkdir(f"{_HERE}/{WRITTEN}/{kind}-{_checksum(key)}")
            return True
        return False

    def _is_marked(self, kind: str, key: str) -> bool:
        return f"{kind}-{_checksum(key)}" in _listdir(f"{_HERE}/{WRITTEN}")

    def _before_change(self, path: Any) -> None:
        """Keep the original if the job has read an older copy: what it writes would lack the newer content."""
        key = self._key(path)
        if key.endswith(".py"):
            self._mark("made", key)
        if self.copy_of(path) and self._is_marked("outdated", key) and _access(key, os.R_OK):
            kept, mode = f"{key}.newer-{_checksum(_SNAPSHOT)}", stat.S_IMODE(_stat(key).st_mode)
            with io.FileIO(key) as newer, suppress(FileExistsError):  # another rank keeps it
                content = newer.readall()
                with io.BufferedWriter(io.FileIO(_open(kept, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w")) as file:
                    file.write(content)
                sys.stderr.write(
                    f"hpctrain: warning: the job replaces {key}, but has read its older frozen copy. The newer content "
                    f"is kept as {kept}: merge the two. A file with a name such as results.yaml is not frozen\n"
                )

    def _release(self, path: Any) -> None:
        for file in self._frozen_below(self._key(path)):
            os.close(_open(f"{_HERE}/{WRITTEN}/{self._files[file]['id']}", os.O_CREAT | os.O_WRONLY, 0o660))

    def _open_descriptor(self, original: Callable[..., int], path: Any, flags: int, mode: int = 0o777) -> int:
        if flags & (os.O_WRONLY | os.O_RDWR):
            if not flags & os.O_APPEND:
                self._before_change(path)
            self._release(path)
        elif copy := self.copy_of(path):
            with suppress(OSError):
                self._note_read(path, _stat(path).st_mtime)
            path = copy
        return original(path, flags, mode)

    def _note_read(self, path: Any, time_of_original: float) -> None:
        key = self._key(path)
        if time_of_original != self._files[key]["time"]:
            with io.FileIO(path) as original, io.FileIO(self.copy_of(path)) as copy:
                frozen = copy.readall()
                if original.read(len(frozen) + 1) != frozen:
                    self._mark("outdated", key)
        # The writer may have been a program of this job that is not Python.
        if time_of_original > self._start_time and not key.endswith(".py") and self._mark("noted", key):
            sys.stderr.write(f"hpctrain: note: {path!r} has just changed, but the job reads its frozen copy\n")

    def _open_file(self, original: Callable[..., Any], file: Any, *args: Any, **kwargs: Any) -> Any:
        key = self._key(file)
        if (key in self._files or key.endswith(".py")) and len(args) < _PLACE_OF_OPENER and not kwargs.get("opener"):
            kwargs["opener"] = partial(self._open_descriptor, _open, mode=0o666)  # so the file object keeps its name
        return original(file, *args, **kwargs)

    def _change(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        for path in (*args, *kwargs.values()):
            self._before_change(path)
        original(*args, **kwargs)
        for path in (*args, *kwargs.values()):
            self._release(path)

    def _status(self, original: Callable[..., Any], path: Any, **kwargs: Any) -> Any:
        key = self._key(path)
        try:
            status = original(path, **kwargs)
        except FileNotFoundError:
            if not self._frozen_below(key):
                raise
            return original(self.copy_of(path) or _SNAPSHOT)
        if key in self._files and not stat.S_ISLNK(status.st_mode) and status.st_mtime != self._files[key]["time"]:
            return original(self.copy_of(path) or path)
        return status

    def _ask_about(self, original: Callable[..., Any], path: Any = None, *args: Any, **kwargs: Any) -> Any:
        copy = self.copy_of(path)
        if copy and not _access(path, os.F_OK):
            path = copy
        return original(path, *args, **kwargs)

    def _scan(self, original: Callable[..., Any], path: Any = None) -> Any:
        """Python cannot create the entries of removed files, so they get a warning."""
        key = self._key(path or ".")
        for name in set(self._list(_listdir, key)) if self._frozen_below(key) else ():
            if f"{key}/{name}" in self._files_below and not _access(f"{key}/{name}", os.F_OK):
                with suppress(OSError):
                    os.mkdir(f"{_HERE}/removed-{name}")  # succeeds for one rank
                    sys.stderr.write(f"hpctrain: warning: {key}/{name} was removed, so glob and copytree miss it\n")
        added = self._added_modules(path)
        return _Entries(original(path), added) if added else original(path)

    def _list_without_added(self, original: Callable[..., list[Any]], path: Any = ".") -> list[Any]:
        names, added = self._list(original, path), self._added_modules(path)
        return [name for name in names if os.fsdecode(name) not in added]

    def _added_modules(self, folder: Any) -> set[str]:
        """Those that came while the job waited. Listings omit them, because a package may import all that it lists."""
        key = self._key("." if folder is None else folder)
        if key not in self._code_folders or not _access(key, os.R_OK):
            return set()
        submission_time = _stat(f"{_HERE}/{INDEX}").st_mtime
        added = set()
        for name in _listdir(key):
            file = f"{key}/{name}" if name.endswith(".py") else f"{key}/{name}/__init__.py"
            if f"{key}/{name}" in self._files_below or not _access(file, os.F_OK):
                continue
            is_later = submission_time <= _stat(file).st_ctime < self._job_start_time  # `setup` may generate code
            real = os.path.realpath(file)
            if is_later and real not in self._other_modules and not self._is_marked("made", real):
                added.add(name)
                if self._mark("omitted", file):
                    sys.stderr.write(f"hpctrain: note: {file} was added after the submission, so listings omit it\n")
        return added

    def _list(self, original: Callable[..., list[Any]], path: Any = ".") -> list[Any]:
        """With the files that were removed since, as by a switch to another branch."""
        key = self._key(path)
        frozen = {file[len(key) + 1 :].partition("/")[0] for file in self._frozen_below(key)}
        if not frozen or isinstance(path, bytes):
            return original(path)
        names = []
        with suppress(FileNotFoundError):
            names = original(path)
        return names + sorted(frozen.difference(names))

    def find_spec(self, name: str, path: Sequence[str] | None = None, *_: Any) -> ModuleSpec | None:
        """Only hpctrain is imported from the snapshot itself. A module that was added later displaces no frozen one."""
        if name == "hpctrain":
            return PathFinder.find_spec(name, [_SNAPSHOT])
        last = name.rpartition(".")[2]
        if self._names.isdisjoint((last, f"{last}.py")) or not self._is_added(PathFinder.find_spec(name, path)):
            return None
        for folder in sys.path if path is None else path:
            for file in (os.path.join(folder, last, "__init__.py"), os.path.join(folder, f"{last}.py")):
                if self.copy_of(file):
                    return spec_from_file_location(name, os.path.abspath(file))
        return None

    def _is_added(self, spec: ModuleSpec | None) -> bool:
        """Whether that module has come into a folder with frozen files since the submission, and not by this job."""
        if spec is None or not spec.origin or spec.origin.endswith(".so"):  # compiled code is never frozen
            return False
        file = os.path.realpath(spec.origin)
        folder = os.path.dirname(os.path.dirname(file) if spec.submodule_search_locations else file)
        is_known = self._key(spec.origin) in self._files or file in self._other_modules
        return folder in self._files_below and not (is_known or self._is_marked("made", file))

    def install(self) -> None:
        """Replace the functions for the life of this process."""

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            copy = self.copy_of(loader.path)
            if not copy:
                return _get_code(loader, name)
            code = _get_code(SourceFileLoader(name, copy), name)  # the project's bytecode may be that of an edit
            vars(_imp)["_fix_co_filename"](code, loader.path)
            return code

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign,assignment]
        sys.meta_path.insert(0, self)
        _Replacement(open, self._open_file).install(builtins, io, _io)
        vars(tokenize)["_builtin_open"] = open  # for tracebacks, and compilers that read the source
        _Replacement(os.open, self._open_descriptor).install(os, posix)
        _Replacement(os.stat, self._status).install(os, posix)
        _Replacement(os.lstat, self._status).install(os, posix)
        _Replacement(os.access, self._ask_about).install(os, posix)
        _Replacement(os.listxattr, self._ask_about).install(os, posix)  # for shutil.copy2
        _Replacement(os.getxattr, self._ask_about).install(os, posix)
        _Replacement(os.scandir, self._scan).install(os, posix)
        _Replacement(posix.listdir, self._list).install(posix)  # for imports, which may name an added module
        _Replacement(_listdir, self._list_without_added).install(os)
        os.listdir.__module__ = "os"  # for pickle
        for function in (os.rename, os.replace, os.remove, os.unlink, os.rmdir):
            _Replacement(function, self._change).install(os, posix)


def _checksum(path: str) -> str:
    return f"{zlib.crc32(os.fsencode(path)):08x}"


class _Entries:
    """The result of `os.scandir` without some names."""

    def __init__(self, entries: Any, omitted: set[str]) -> None:
        self._entries, self._omitted = entries, omitted
        self.close = entries.close

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> Any:
        return next(entry for entry in self._entries if os.fsdecode(entry.name) not in self._omitted)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Replacement:
    """Like the built-in function that it replaces, it is pickled by its name, and becomes no method in a class."""

    def __init__(self, original: Callable[..., Any], function: Callable[..., Any]) -> None:
        update_wrapper(self, original)
        self._original, self._function = original, function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if any(name.endswith("dir_fd") and value is not None for name, value in kwargs.items()):
            return self._original(*args, **kwargs)
        kwargs.pop("dir_fd", None)
        return self._function(self._original, *args, **kwargs)

    def __reduce__(self) -> str:
        return self._original.__name__

    def install(self, *modules: ModuleType) -> None:
        for module in modules:
            setattr(module, self._original.__name__, self)
        for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):  # shutil asks these
            if self._original in functions:
                functions.add(self)


def run_script() -> None:
    """Continue as `python SCRIPT.py ...`, which would read the script without any function that can be replaced."""
    del sys.argv[0]
    sys.orig_argv = [*sys.orig_argv[: -len(sys.argv) - len(_RUN_SCRIPT)], *sys.argv]
    if sys.path[0] == "":
        sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = os.path.join(os.getcwd(), sys.argv[0])
    loader = main.__loader__ = SourceFileLoader("__main__", main.__file__)
    vars(main)["__builtins__"] = sys.modules["builtins"]  # `exec` would make it a dict
    exec(loader.source_to_code(loader.get_data(loader.path), loader.path), vars(main))


def _start() -> None:
    try:
        with open(f"{_HERE}/{INDEX}", "rb") as file:
            index = json.load(file)
    except (OSError, ValueError) as error:  # after an exception Python would go on, with the edited code
        sys.stderr.write(f"hpctrain: the snapshot in {_SNAPSHOT} is damaged, so submit the job again: {error}\n")
        os._exit(2)
    files = FrozenFiles(index["files"], index["other_modules"])
    if files.copy_of(sys.argv[0]) and hasattr(sys, "orig_argv"):  # a tool may use an older Python
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1 : -len(sys.argv)], *_RUN_SCRIPT, *sys.argv])
    files.install()
    sys.path_importer_cache.clear()  # it lacks the files that were removed
    other_folders = [folder for folder in sys.path if os.path.basename(folder) != HOOK_FOLDER]
    sys.path.append(index["project"])  # also for a script in a subfolder, and after a `cd` in the set-up
    hidden = PathFinder.find_spec("sitecustomize", other_folders)
    if hidden and hidden.loader:
        module = ModuleType(hidden.name)
        module.__file__ = hidden.origin
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _start()
elif __name__ == "__main__":  # `python THIS_FILE ARGUMENT ...`, since a container may have replaced PYTHONPATH
    if sys.flags.ignore_environment:
        sys.stderr.write("hpctrain: --snapshot needs PYTHONPATH: remove -E and -I from the site's python\n")
        sys.exit(2)
    os.environ["PYTHONPATH"] = f"{_HERE}:{os.environ.get('PYTHONPATH', '')}".removesuffix(":")
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1 : -len(sys.argv)], *sys.argv[1:]])
