"""`CheckpointFiles`: a resumed fit finds the files of its ModelCheckpoints as they were at the run's checkpoint.

Their folder may be gone or moved, and steps that a kill has lost may have deleted, replaced or added files.

    script-files/fit-1/kept/        the files that the latest checkpoints name: see `kept_files.py`
    script-files/fit-1/written.txt  the name of each file that the fit has begun to write
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.kept_files import KeptFiles
from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.base.url import is_url
from hpctrain.run_dir.moved_paths import present_path

_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")  # in the state of a ModelCheckpoint


class CheckpointFiles:
    """Those of one fit. All ranks call each method, and rank 0 alone uses the files."""

    def __init__(self, run: AdoptedRun, trainer: Any, number: int, facts: Mapping[str, Any]) -> None:
        """`facts`: those of the fit's record, if it has one. Their "files" are a result of `keep`."""
        self._run = run
        self._once = run.session.world.ranks.once
        self._trainer = trainer
        self._number = number
        self._folder = run.run_dir.script_files / f"fit-{number}"
        self._journal = self._folder / "written.txt"
        self._files = KeptFiles(self._folder / "kept", run.run_dir.key)
        saved = facts.get("files", {})
        self._kept: dict[str, str] = saved.get("kept", {})  # by the paths of the script
        self._latest: dict[str, str] = saved.get("latest", {})  # the file that each callback has written last
        self._last_named: dict[str, int] = {}  # the step of the last save that needs a kept file
        self._places: dict[str, str] = {}  # where the paths of the record are now
        written = self._once(self._written)
        count = saved.get("count", 0) if run.loaded.start.resumes else len(written)
        self._replaced = {*written[count:]}
        self._lost = {*saved.get("lost", ()), *(self._replaced - {*written[:count]})}

    def _written(self) -> list[str]:
        try:
            return afresh(self._journal).read_text().splitlines()
        except OSError:
            return []

    def _make_folder(self) -> None:
        self._run.settings.run.access.make_folder(self._folder / "kept")

    # While Lightning writes

    def before_write(self, path: Any) -> None:
        """Any rank. Lightning may write into an existing file, which would change the hard link to it too."""
        file = Path(path)
        self._lost.discard(file.name)
        if self._run.world.rank or is_url(str(path)):
            return
        with suppress(OSError):  # the script's own save must go on
            self._make_folder()
            with self._journal.open("a") as journal:
                journal.write(f"{file.name}\n")
            if file.is_file() and file.lstat().st_nlink > 1:
                file.unlink()

    def exists(self, original: Callable[..., bool], callback: Any, path: str, trainer: Any) -> bool:
        """Stands in for `file_exists`. A file of a lost step is overwritten, or the new one would be best-v1.ckpt."""
        is_lost = Path(path).name in self._lost and path not in _paths_in(callback.state_dict())
        if original(callback, path, trainer) and not is_lost:
            return True
        self.before_write(path)  # it may be a link, which `save_checkpoint` does not write
        return False

    # Saving

    def keep(self) -> dict[str, Any]:
        """Keep the files that the callbacks name. Returns the entry for the record that is about to be saved."""
        self._kept, count = self._once(lambda: (self._keep_named(), len(self._written())))
        callbacks = self._trainer.checkpoint_callbacks
        latest = {callback.state_key: getattr(callback, "_last_checkpoint_saved", "") for callback in callbacks}
        return {"kept": self._kept, "count": count, "lost": sorted(self._lost), "latest": latest}

    def _keep_named(self) -> dict[str, str]:
        kept = {}
        for callback in self._trainer.checkpoint_callbacks:
            state = callback.state_dict()
            for path in _paths_in(state):
                is_best = path == state.get("best_model_path")
                is_temporary = Path(path).is_relative_to(os.path.realpath(tempfile.gettempdir()))
                is_never_deleted = getattr(callback, "save_top_k", 1) == -1 and path != state.get("last_model_path")
                is_needed = is_best or is_temporary
                if os.path.isfile(path) and not os.path.islink(path) and (is_needed or not is_never_deleted):
                    kept[path] = self._keep(Path(path), may_copy=is_needed)
        step = self._run.num_steps
        self._last_named = {name: self._last_named.get(name, step) for name in self._files.names()}
        self._last_named |= dict.fromkeys(filter(None, kept.values()), step)
        with suppress(OSError):
            self._files.remove([name for name, last in self._last_named.items() if last < self._run.saver.saved_step])
        return kept

    def _keep(self, file: Path, *, may_copy: bool) -> str:
        try:
            self._make_folder()
            return self._files.keep(file, may_copy=may_copy)
        except OSError as error:
            self._run.doubt(f"ModelCheckpoint's files cannot be kept in {self._folder}: {error.strerror}")
            return ""

    def end(self) -> None:
        """The fit has been saved for the last time."""
        self._run.saver.wait()
        if not self._run.world.rank:
            with suppress(OSError):
                self._files.remove({*self._files.names()} - {*self._kept.values()})

    # Resuming

    def restore(self, checkpoint: dict[str, Any]) -> None:
        """Put the files into the callbacks' present folders, and their new paths into the `checkpoint`."""
        for callback in self._trainer.checkpoint_callbacks:
            if "dirpath" in (state := checkpoint.get("callbacks", {}).get(callback.state_key, {})):
                checkpoint["callbacks"][callback.state_key] = self._moved(state, callback.dirpath)
                # A callback that knows of no save replaces last.ckpt at the end of the fit.
                if latest := self._latest.get(callback.state_key):
                    callback._last_checkpoint_saved = self._places.get(latest, latest)

    def _moved(self, state: Mapping[str, Any], folder: Any) -> dict[str, Any]:
        paths = [path for path in _paths_in(state) if path not in self._places and not is_url(path)]
        self._places |= self._once(lambda: {path: self._restore(path, state, afresh(folder)) for path in paths})
        if paths:
            afresh(folder)  # any rank may load what rank 0 has put back
        # Each launch may get a new folder, such as version_1, and the callback would forget its best score.
        moved = {**state, "dirpath": folder}
        moved |= {key: self._places.get(state[key], state[key]) for key in _PATHS if key in state}
        if "best_k_models" in state:
            scores = state["best_k_models"].items()
            moved["best_k_models"] = {self._places.get(path, path): score for path, score in scores}
        return moved

    def _restore(self, path: str, state: Mapping[str, Any], folder: Path) -> str:
        """Return where the file is now."""
        relative = Path(os.path.relpath(path, state["dirpath"]))
        file = folder / (relative.name if ".." in relative.parts else relative)
        name = self._kept.get(path)
        if name in self._files.names():
            try:
                return str(self._put_back(name, file))
            except OSError as error:
                text = f"{file} cannot be restored from {self._folder}: {error.strerror}"
                self._run.note(warning("file-not-restored", text))
        place = str(file) if os.path.lexists(file) else present_path(path, self._run.dir, [])
        if path == state.get("best_model_path") and not os.path.exists(place):
            text = f"ModelCheckpoint's best file {path} is gone: only a better epoch will write another one"
            self._run.note(warning("best-checkpoint-gone", text))
        return place

    def _put_back(self, name: str, file: Path) -> Path:
        if file.exists() and self._files.has_content(file, name):
            return file
        if file.exists() and file.name not in self._replaced:  # it is that of a later fit, or of the user
            file = file.with_stem(f"{file.stem}-fit{self._number}")
        self._files.restore(name, file)
        return file


def _paths_in(state: Mapping[str, Any]) -> list[str]:
    paths = [*(state.get(key) for key in _PATHS), *state.get("best_k_models", ())]
    return [*dict.fromkeys(str(path) for path in paths if path)]
