"""The frozen base of a run with LoRA: arrays of a checkpoint that stay in the files of the pretrained model.

The entry "frozen_base" of the checkpoint's state names them:

    name, commit   model.pretrained, and its commit on the hub; empty for a folder
    folders        where the files were when the run started
    files          the SHA-256 of each file: weights, config and tokenizer
    dtype          of the arrays
    arrays         for each its "shape", and the "tensors" of the files whose elements it has, one after the other
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from math import prod
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import shell_line
from hpctrain.base.whole_file import whole_file, why_not_written
from hpctrain.checkpoint.cuts import StoredArray
from hpctrain.checkpoint.manifest import FROZEN_BASE
from hpctrain.checkpoint.tensor_file import WeightFile
from hpctrain.errors import CheckpointError, EnvironmentProblem, ModelError
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.layout.shards import Slices, whole

_LEVELS = 6  # folders above a checkpoint, up to the project, in which a base may have moved with its run


class FrozenBase:
    """Finds the files by their content, and reads arrays from them.

    Attributes:
        entry: see the module.
        arrays: by their names in the checkpoint.
    """

    def __init__(self, state: Mapping[str, Any], checkpoint: Path) -> None:
        """Opens no file, so checkpoints can be listed, pruned and backed up without their base."""
        self.entry = entry = state[FROZEN_BASE]
        self._checkpoint = checkpoint
        self._file_of: dict[str, WeightFile] = {}
        try:
            self._name: str = entry["name"]
            self._commit: str = entry["commit"]
            self._folders = [*map(Path, entry["folders"])]
            self._files: dict[str, str] = {**entry["files"]}
            self._tensors = {name: [*array["tensors"]] for name, array in entry["arrays"].items()}
            self.arrays = {name: StoredArray(entry["dtype"], array["shape"]) for name, array in entry["arrays"].items()}
            if any("/" in file for file in self._files):
                raise ValueError("a name leads out of its folder")
        except (AttributeError, LookupError, OverflowError, TypeError, ValueError):
            raise CheckpointError(f"{checkpoint}: the entry {FROZEN_BASE} of its state is damaged") from None

    def __str__(self) -> str:
        commit = f" at commit {self._commit}" if self._commit else ""
        return f'"{self._name}"{commit} (hash {_content_hash(self._files)})'

    def find(self, ranks: RankGroup = ALONE, hint: str = "", *, may_download: bool = True) -> Path:
        """Return a folder with the unchanged files, from which `read` then reads. All ranks; raises ModelError."""
        problem = f"is no longer in {self._folders[0]}"
        for folder in ranks.once(lambda: self._candidates(hint)):
            difference = self._open(folder, ranks)
            if not difference:
                return folder
            problem = f"has changed: {difference}"
        advice = "Put it back"
        if self._commit and find_spec("huggingface_hub"):
            folder = self._in_hub_cache(ranks, may_download)
            if not self._open(folder, ranks):
                return folder
            advice = (
                f"Run `{shell_line(['hf', 'download', self._name, '--revision', self._commit, '--force-download'])}`"
            )
        home = self._checkpoint.parent
        if home.name == "checkpoints":
            home = home.parent
        link = shell_line(["ln", "-s", "/PATH/OF/COPY", str(home / copy_name(self._files))])
        raise ModelError(
            f"{self._checkpoint} needs its frozen base {self}, which {problem}. {advice}, or link an unchanged copy "
            f"with `{link}`"
        )

    def use(self, folder: Path, ranks: RankGroup) -> Path:
        """Like `find`, for a folder that the user has named: no other may take its place."""
        if difference := self._open(folder, ranks):
            raise ModelError(
                f'model.pretrained "{folder}" is not the frozen base {self} of {self._checkpoint}: {difference}. Name '
                "a folder with an unchanged copy"
            )
        return folder

    def _candidates(self, hint: str) -> list[Path]:
        above = self._checkpoint.absolute().parents[:_LEVELS]
        folders = [place / copy_name(self._files) for place in above]
        folders += [Path(hint or self._name), *self._folders]
        folders += [place / name for place in above for name in (self._name, Path(self._name).name)]
        existing = (folder.absolute() for folder in folders if os.path.isfile(folder / "config.json"))
        return [*dict.fromkeys(existing)]

    def _in_hub_cache(self, ranks: RankGroup, may_download: bool) -> Path:
        """Return the folder of the commit, after one rank of each host has tried to download what it lacks."""
        from huggingface_hub import constants, snapshot_download

        folder = Path(constants.HF_HUB_CACHE, f"models--{self._name.replace('/', '--')}", "snapshots", self._commit)
        hosts = ranks.gather(socket.gethostname())
        missing = [file for file in self._files if not os.path.isfile(folder / file)]
        if may_download and missing and hosts.index(hosts[ranks.rank]) == ranks.rank:
            with suppress(Exception):  # of the hub, its HTTP client or the disk: `find` names a command that shows it
                snapshot_download(self._name, revision=self._commit, allow_patterns=missing)
        ranks.gather(None)  # the others wait for the download
        return folder

    def _open(self, folder: Path, ranks: RankGroup) -> str:
        """Read from this folder from now on, or else return how it differs on some rank."""
        hashes = file_hashes(folder, self._files, ranks)
        differences = [
            f"{folder / file} {'has another SHA-256' if hashes[file] else 'is missing or unreadable'}"
            for file in self._files
            if hashes[file] != self._files[file]
        ]
        for of_rank in ranks.gather(differences[:1]):
            if of_rank:
                return of_rank[0]
        files = ranks.each(lambda: [WeightFile(folder / file) for file in weight_hashes(self._files)])
        self._file_of = {tensor: file for file in files for tensor in file.shapes}
        return ""

    def read(self, name: str, slices: Slices | None) -> np.ndarray:
        """See `Checkpoint.read`. Unless the ranks have called `find` together, this process does so alone."""
        if not self._file_of:
            self.find()
        stored = self.arrays[name]
        rows, *columns = slices or whole(stored.shape)
        values = np.empty((rows.stop - rows.start, *stored.shape[1:]), np.float32)
        unfilled = values.reshape(-1)
        start = rows.start * prod(stored.shape[1:])
        for tensor in self._tensors[name]:
            file = self._file_of[tensor]
            length = prod(file.shapes[tensor])
            num_taken = min(length - start, len(unfilled))
            if num_taken > 0:
                unfilled[:num_taken] = file.read(tensor, (slice(start, start + num_taken),), flat=True)
                unfilled = unfilled[num_taken:]
            start = max(0, start - length)
        if len(unfilled):
            raise CheckpointError(f"{self._checkpoint}: its frozen base has too few elements for {name}")
        return np.ascontiguousarray(values[:, *columns], stored.dtype)


def keep_copy(entry: Mapping[str, Any], run_dir: Path, ranks: RankGroup) -> None:
    """Copy the files that the run directory lacks, or has with other content. All ranks, each with its share."""
    files = entry["files"]
    source = Path(entry["folders"][0])
    target = run_dir / copy_name(files)
    hashes = file_hashes(target, files, ranks)
    is_link = ranks.once(target.is_symlink)
    needed = ranks.once(lambda: [file for file in files if is_link or hashes[file] != files[file]])

    def copy_share() -> None:
        try:
            afresh(target).mkdir(exist_ok=True)
            for file in needed[ranks.rank :: ranks.size]:
                with (source / file).open("rb") as original, whole_file(target / file) as copy:
                    shutil.copyfileobj(original, copy)
        except OSError as error:
            why = why_not_written(error, target)
            raise EnvironmentProblem(f"checkpoint.keep_base cannot copy {source} to {target}: {why}") from None

    if is_link:  # it is no copy, and the folder behind it is the user's
        ranks.once(target.unlink)
    ranks.each(copy_share)


def copy_name(files: Mapping[str, str]) -> str:
    """Return the name of the folder in a run directory for a copy of the files with these hashes."""
    return f"base-{_content_hash(files)}"


def weight_hashes(files: Mapping[str, str]) -> dict[str, str]:
    """Return the hashes without those of config and tokenizer."""
    return {file: files[file] for file in sorted(files) if file.endswith(".safetensors")}


def file_hashes(folder: Path, files: Iterable[str], ranks: RankGroup) -> dict[str, str]:
    """Return the SHA-256 of each file, or "" if it cannot be read. All ranks; one of those that see a file reads it."""
    afresh(folder)
    versions = {file: _version_of(folder / file) for file in files}
    seen_by = defaultdict(list)
    for rank, of_rank in enumerate(ranks.gather([*versions.values()])):
        for version in of_rank:
            seen_by[version].append(rank)
    hashes = {}
    for number, (version, readers) in enumerate(seen_by.items()):
        if version and readers[number % len(readers)] == ranks.rank:
            with suppress(OSError):
                hashes[version] = _sha256(*version)
    of_all = {version: sha256 for of_rank in ranks.gather(hashes) for version, sha256 in of_rank.items()}
    return {file: of_all.get(version, "") for file, version in versions.items()}


def _version_of(path: Path) -> tuple[Any, ...]:
    """Return the path with what changes if the file is written; nothing if there is no such file."""
    if not os.path.isfile(path):
        return ()
    status = path.stat()
    return os.path.realpath(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns


@cache
def _sha256(path: str, *_version: int) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _content_hash(files: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()[:12]
