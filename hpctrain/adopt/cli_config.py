"""LightningCLI refuses to overwrite its config.yaml. A restart may overwrite the one that its own run has written."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import ModuleType
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.base.fresh_files import afresh
from hpctrain.torch_support import patches

_BEING_WRITTEN = "being written"


def adapt_cli(open_run: Callable[[], AdoptedRun | None], unwatched: Callable[[], Any], cli: ModuleType) -> None:
    """For the module `cli` of Lightning. It also serves trainers that hpctrain does not save, and `validate`.

    `unwatched`: a context in which reading a file is no sign that the script resumes.
    """

    def set_up(original: Callable[..., None], callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        is_protected = not getattr(callback, "overwrite", True) and getattr(callback, "save_to_log_dir", True)
        run = open_run() if is_protected and not callback.already_saved else None
        if run is None:
            original(callback, trainer, *args, **kwargs)
            return
        path = os.path.join(trainer.log_dir, callback.config_filename)
        record = run.run_dir.script_files / "configs.txt"
        with unwatched():
            is_own = trainer.is_global_zero and _claim(run, record, path)
        callback.overwrite = trainer.strategy.broadcast(is_own)
        original(callback, trainer, *args, **kwargs)
        callback.overwrite = False
        if trainer.is_global_zero:
            _append(run, record, _digest(path))

    if hasattr(cli, "SaveConfigCallback"):
        patches.wrap_method(patches.LIGHTNING_CONFIG, cli.SaveConfigCallback, "setup", set_up)


def _claim(run: AdoptedRun, record: Path, path: str) -> bool:
    """Return whether an earlier start of the run has written the file, or was killed while it did."""
    digest = _digest(path)
    lines = record.read_text().splitlines() if afresh(record).exists() else []
    if not lines and run.checkpoint and run.loaded.start.resumes:  # such as a run that a backup has restored
        return True
    is_own = bool(digest) and (digest in lines or lines[-1:] == [_BEING_WRITTEN])
    if is_own or not digest:
        _append(run, record, _BEING_WRITTEN)
    return is_own


def _digest(path: str) -> str:
    """Return that of the content, which survives a move; empty if there is no file."""
    from fsspec.core import url_to_fs  # Lightning requires it

    file_system, name = url_to_fs(path)
    try:
        return sha256(file_system.cat_file(name)).hexdigest()
    except OSError:
        return ""


def _append(run: AdoptedRun, record: Path, line: str) -> None:
    with suppress(OSError):  # then Lightning protects the file as it always does
        run.settings.run.access.make_folder(record.parent)
        with record.open("a") as file:
            file.write(f"{line}\n")
