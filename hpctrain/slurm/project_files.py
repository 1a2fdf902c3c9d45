"""Finds the code and the files of settings that a job may use, without running it and without searching its data."""

from __future__ import annotations

import heapq
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hpctrain.base.file_names import CONFIGURATION, OUTPUT, SETTINGS_SUFFIXES
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.snapshot_hook import HOOK_FOLDER

PACKAGE = Path(__file__).resolve().parents[1]
_COMPILED_OR_SHELL = {".so", ".c", ".cpp", ".cu", ".h", ".pyx", ".sh"}
_SUFFIXES = (".py", ".env", *SETTINGS_SUFFIXES, *_COMPILED_OR_SHELL)
_DATA = re.compile(r"\.(pth?|ckpt|safetensors|bin|np[yz]|h5|hdf5|nc|parquet|arrow|tar|mds)$|^zarr.json$")
_WRITTEN_BY_SHELL = re.compile(r"""(?:>|\btee |\s-o |\b(?:cp|mv|ln|sed -i) [^;&|]* )\s*["']?(?:\S*/)?([\w.-]+)""")
_SEARCH_PATH = re.compile(r"PYTHONPATH|sys\.path|addsitedir|config_(path|dir)|^cd ")
# Outputs of one job that are inputs of the next.
_CHOSEN = re.compile(r"(?i)(?<![a-z])(best|used|resolved)(?![a-z])")
_SKIPPED_NAMES = {"__pycache__", "site-packages", "dist-packages", "node_modules"}
_SKIPPED_CONTENTS = (
    {"pyvenv.cfg"},
    {"conda-meta"},
    {"job.json", "environment.json"},  # a run
    {"hpctrain", HOOK_FOLDER},  # an earlier snapshot
    {".hydra"},
    {"latest-run"},  # Weights & Biases
)
_MOST_FOLDERS, _MOST_FILES, _MOST_ENTRIES = 500, 5000, 1000
_MOST_JSON_FILES = 200  # more in one folder are samples


class ProjectFiles:
    """The result of the search, as absolute paths.

    Attributes:
        programs: the script or the job file.
        named: the files that arguments and settings name.
        files: these and all others, the nearest first.
        unsearched: the folders that were too large or too many.
    """

    def __init__(self, batch: SlurmResources, setup: Sequence[str] = (), settings: Iterable[str] = ()) -> None:
        """`settings`: the values of those that may name a file for the user's code."""
        script = batch.script.file if batch.script else None
        self.programs = [_absolute(file) for file in (script, batch.job) if file]
        words = [*settings, *batch.sweep, *(batch.script.arguments if batch.script else ())]
        self.named = [path for path in _paths_in(words, Path()) if path.is_file()]
        self._named_inputs = {*_inputs_in(words)}
        self.unsearched: list[Path] = []
        self._data_folders: set[Path] = set()
        folders = [Path.cwd(), *_import_folders(script, setup)]
        for option, word in zip(["", *words], words, strict=False):
            if CONFIGURATION.search(word) or re.fullmatch(r"--config.(dir|path)|-c[dp]", option):
                folders += _paths_in([word], Path())
        # A search that only serves a warning must not delay each submission.
        searched = self._search(folders, effort=10 if batch.snapshot else 1)
        written_by_setup = _WRITTEN_BY_SHELL.findall(";".join(setup))
        inputs = [path for path in (*self.named, *searched) if path.name not in written_by_setup]
        self.files = list(dict.fromkeys([*self.programs, *inputs]))

    def looks_like_output(self, path: Path) -> bool:
        """Whether it has a name such as results.json, or describes the data or weights beside it."""
        relative = os.path.relpath(path)
        if path.suffix in (".py", *_COMPILED_OR_SHELL) or CONFIGURATION.search(os.path.dirname(relative)):
            return False
        return path.parent in self._data_folders or bool(OUTPUT.search(relative))

    def may_collect_results(self, path: Path, *, follows_other_job: bool) -> bool:
        """Whether other jobs may write this file. One that the arguments name as an input may be anywhere.

        But the job that this one waits for may write its inputs, unless they are named like settings.
        """
        is_input = path in self._named_inputs and (not follows_other_job or bool(CONFIGURATION.search(path.name)))
        return path.suffix == ".json" and self.may_be_written(path) and not is_input

    def may_be_written(self, path: Path) -> bool:
        """Whether a change of this file may be the job's own work. Most JSON is written by programs."""
        if path.suffix == ".json" and path not in self.named and not CONFIGURATION.search(os.path.relpath(path)):
            return True
        return self.looks_like_output(path) or not path.name.endswith(_SUFFIXES)

    def _search(self, roots: Sequence[Path], effort: int) -> list[Path]:
        """Folders with few siblings come first, so that the classes of a data set do not use up the limits."""
        files = [root for root in roots if root.suffix == ".py" and os.path.isfile(root)]
        waiting = [(1, place, root) for place, root in enumerate(roots)]
        seen = {str(PACKAGE), "/"}
        while waiting and len(seen) < effort * _MOST_FOLDERS and len(files) < effort * _MOST_FILES:
            breadth, place, folder = heapq.heappop(waiting)
            if os.path.realpath(folder) in seen:
                continue
            seen.add(os.path.realpath(folder))
            with suppress(OSError):
                entries = self._entries(folder, is_root=folder in roots)
                paths = [Path(entry) for entry in entries if entry.name.endswith(_SUFFIXES)]
                if sum(path.suffix == ".json" for path in paths) > _MOST_JSON_FILES:
                    self.unsearched.append(folder)
                    paths = [path for path in paths if path.suffix != ".json" or CONFIGURATION.search(path.name)]
                files += sorted(filter(os.path.isfile, paths))
                below = [entry for entry in entries if not entry.name.startswith(".") and _is_folder(entry)]
                for entry in below:
                    heapq.heappush(waiting, (breadth * len(below), place, Path(entry)))
        self.unsearched += [folder.parent for _, _, folder in waiting]
        return files

    def _entries(self, folder: Path, is_root: bool) -> list[os.DirEntry[str]]:
        with os.scandir(folder) as listing:
            entries = list(islice(listing, _MOST_ENTRIES))
            names = {entry.name for entry in entries}
            is_old_snapshot = folder.name == "code" and os.path.exists(folder / "hpctrain/version.py")
            if not is_root and (is_old_snapshot or any(contents <= names for contents in _SKIPPED_CONTENTS)):
                return []
            if is_root or any(name.endswith(".py") for name in names):
                entries += listing
            elif len(entries) == _MOST_ENTRIES:
                self.unsearched.append(folder)
            elif any(map(_DATA.search, names)):
                self._data_folders.add(folder)
        return [entry for entry in entries if entry.name not in _SKIPPED_NAMES]


def _inputs_in(words: Sequence[str]) -> Iterator[Path]:
    """The files that arguments name, except for those like `--log a.json` and `results.json`."""
    for before, word in zip(["", *words], words, strict=False):
        key, has_key, _ = word.partition("=")
        option = ""
        if has_key:
            option = key
        elif before.startswith("-") and "=" not in before:
            option = before
        for path in _paths_in([word], Path()):
            if CONFIGURATION.search(path.name):
                yield path
            elif OUTPUT.search(option) or option == "-o":
                continue
            elif CONFIGURATION.search(option) or _CHOSEN.search(path.name) or not OUTPUT.search(os.path.relpath(path)):
                yield path


def _import_folders(script: Path | None, setup: Sequence[str]) -> Iterator[Path]:
    """Where the job may find code, other than installed packages."""
    folders = [*map(Path, sys.path), *_paths_in(filter(_SEARCH_PATH.search, setup), Path())]
    for name, module in list(sys.modules.items()):
        if re.match("__editable___(?!hpctrain_[0-9])", name):  # the finders of setuptools
            for place in getattr(module, "MAPPING", {}).values():
                folders += [Path(place), Path(f"{place}.py")]
    if script and os.access(script, os.R_OK):
        folder = script.resolve().parent
        lines = list(filter(_SEARCH_PATH.search, os.fsdecode(script.read_bytes()).splitlines()))
        texts = [text for line in lines for text in re.findall(r"""["']([^"']*)["']""", line)]
        folders += [folder, *_paths_in(texts, Path()), *_paths_in(texts, folder)]
        folders += _paths_in(filter(str.isidentifier, texts), folder.parent)  # as in parents[1] / "lib"
    for folder in (Path.cwd(), *Path.cwd().parents):  # the job may be submitted from a subfolder of its project
        if folder != Path.home() and any(os.path.exists(folder / name) for name in (".git", "pyproject.toml")):
            folders.append(folder)
            break
    installed = (Path(os.__file__).parent, Path(sys.executable).parent, PACKAGE)
    for folder in map(_absolute, folders):
        is_installed = any(map(folder.is_relative_to, installed)) or _SKIPPED_NAMES.intersection(folder.parts)
        if not is_installed and folder != PACKAGE.parent:
            yield folder


def _paths_in(texts: Iterable[str], base: Path) -> Iterator[Path]:
    """The existing paths in texts such as --config=a.yaml, @a.args, files=[a,b] and PYTHONPATH=$HOME/a:b."""
    for text in texts:
        expanded = os.path.expandvars(re.sub(r"\$\{?(PWD|SLURM_SUBMIT_DIR)\}?|\$\(pwd\)", ".", text))
        for word in (text, text.partition("=")[2], *re.split(r"""[\s=,:;@"'\[\]$]""", expanded)):
            path = base / os.path.expanduser(word)
            if word and os.path.exists(path) and not word.startswith(("/dev/", "/proc/")):
                yield _absolute(path)


def _absolute(path: Path | str) -> Path:
    """Links stay in it, unless `..` may follow one."""
    return Path(path).resolve() if ".." in Path(path).parts else Path(path).absolute()


def _is_folder(entry: os.DirEntry[str]) -> bool:
    """Unlike `is_dir`, it does not raise for a link that cannot be followed."""
    return os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
