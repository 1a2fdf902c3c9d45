"""Code snapshot: a copy of the code and settings of a job, which reads it through `snapshot_hook.py`."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.base.file_names import SECRET, SETTINGS_SUFFIXES
from hpctrain.base.whole_file import write_json
from hpctrain.launch.git_state import FROZEN_GIT_STATE, git_state
from hpctrain.run_dir.code_record import MAX_FILE_BYTES
from hpctrain.security.access import Access
from hpctrain.security.readers import readers_of
from hpctrain.slurm.later_edits import first_paths
from hpctrain.slurm.project_files import PACKAGE, ProjectFiles
from hpctrain.slurm.snapshot_hook import HOOK_FOLDER, INDEX, WRITTEN

_MAX_SETTINGS_BYTES = 2**26
_LIMITS = f"{MAX_FILE_BYTES >> 20} MiB each and {_MAX_SETTINGS_BYTES >> 20} MiB in all"


class CodeSnapshot:
    """Chooses which files of a project are `frozen`, and copies them. Raises OSError."""

    def __init__(self, project: ProjectFiles, follows_other_job: bool = False) -> None:
        self.frozen: list[Path] = []
        self._left_out = defaultdict(list, {"too many files to search": project.unsearched})
        ignored = set(_ignored_by_git(project.files))
        settings_bytes = 0
        for path in project.files:
            is_named, is_code = path in project.named, path.suffix == ".py"
            may_be_output = project.looks_like_output(path) or (follows_other_job and path.suffix == ".json")
            may_collect_results = project.may_collect_results(path, follows_other_job=follows_other_job)
            if path in project.programs:
                self.frozen.append(path)
            elif not os.access(path, os.R_OK):
                self._left_out["unreadable"].append(path)
            elif path.resolve() in ignored and not is_named:
                self._left_out["ignored by git"].append(path)
            elif is_code:
                self.frozen.append(path)
            elif SECRET.search(path.name):
                self._left_out["may be secret"].append(path)
            elif path.suffix not in (*SETTINGS_SUFFIXES, ".txt", ".xml"):
                self._left_out["neither Python nor settings"].append(path)
            elif (may_be_output and not is_named) or may_collect_results:
                self._left_out["may be outputs or data"].append(path)
            elif path.stat().st_size > min(MAX_FILE_BYTES, _MAX_SETTINGS_BYTES - settings_bytes):
                self._left_out["too large"].append(path)
            else:
                settings_bytes += path.stat().st_size
                self.frozen.append(path)
        unfrozen = set(project.files).difference(self.frozen)
        self._other_modules = sorted(str(path.resolve()) for path in unfrozen if path.suffix in (".py", ".so"))

    def take(self, target: Path, access: Access) -> None:
        """Copy the frozen files and hpctrain to a new folder."""
        access.make_parents(target)
        target.mkdir()
        folder_mode = target.stat().st_mode
        target.chmod(folder_mode & ~0o077)  # until each file has its permissions
        (target / HOOK_FOLDER / WRITTEN).mkdir(parents=True)
        shutil.copy(PACKAGE / "slurm/snapshot_hook.py", target / HOOK_FOLDER / "sitecustomize.py")
        files: dict[str, dict[str, object]] = {}
        for path in self.frozen:
            original = path.resolve()
            place = _place_of(original)
            if str(original) not in files:
                files[str(original)] = {"id": str(len(files)), "copy": str(place), "time": original.stat().st_mtime}
                (target / place).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(original, target / place)  # with its old time, a purge by age would take it at once
            files[str(path)] = files[str(original)]  # a link may lead elsewhere later
        without = shutil.ignore_patterns("__pycache__")
        shutil.copytree(PACKAGE, target / PACKAGE.name, ignore=without, copy_function=shutil.copy, dirs_exist_ok=True)
        index = {"format": 1, "project": os.getcwd(), "files": files, "other_modules": self._other_modules}
        write_json(target / HOOK_FOLDER / INDEX, index)
        write_json(target / FROZEN_GIT_STATE, {"format": 1, "git": git_state()})
        for path in target.iterdir():
            access.restrict_tree(path)
        for original in map(Path.resolve, self.frozen):
            if (readers := readers_of([original])) is not None and access.gid not in readers:
                (target / _place_of(original)).chmod(0o600)
        if not access:
            target.chmod(folder_mode)
        access.restrict(target)

    def report(self) -> Iterator[str]:
        """The lines that say what is frozen, and what is not."""
        code = [path for path in self.frozen if path.suffix == ".py"]
        settings = [path for path in self.frozen if path.suffix != ".py"]
        yield f"  frozen        hpctrain, and your Python files: {first_paths(code)}"
        yield f"  frozen        settings, up to {_LIMITS}: {first_paths(settings)}"
        yield "  not frozen    installed packages, data and hidden folders"
        for reason, paths in self._left_out.items():
            if paths:
                yield f"  not frozen    {reason}: {first_paths(paths)}"


def _place_of(original: Path) -> Path:
    if original.is_relative_to(Path.cwd()):
        return original.relative_to(Path.cwd())
    return ".outside" / original.relative_to("/")


def _ignored_by_git(files: Sequence[Path]) -> Iterator[Path]:
    """Their real paths. The nearest repository decides, since an outer one often ignores a nested one."""
    originals = [file.resolve() for file in files]
    folders = {folder for file in originals for folder in file.parents}
    for repository in sorted((folder for folder in folders if os.path.exists(folder / ".git")), reverse=True):
        names = b"\0".join(bytes(file) for file in originals if file.is_relative_to(repository))
        originals = [file for file in originals if not file.is_relative_to(repository)]
        with suppress(OSError):  # no git
            command = ["git", "check-ignore", "-z", "--stdin"]
            done = subprocess.run(command, input=names, cwd=repository, capture_output=True, check=False)
            yield from map(Path, os.fsdecode(done.stdout).split("\0")[:-1])
