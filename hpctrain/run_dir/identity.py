"""identity.json: which run a directory holds, where that run comes from, and how far it has saved.

The state of each checkpoint has a copy of this file and of job.json, under "run": a purge by age takes small files that
were written at the start before it takes the newest checkpoint.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict

from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.checkpoint import manifest
from hpctrain.errors import SettingsError
from hpctrain.run_dir.run_dir import RunDir

FORMAT = 1
NO_STEP = -1
"""In place of the step of a checkpoint, if there is none. A script without `run.step` saves step 0."""

PYTHON = " python "
"""Where an argument of a task holds a lambda: before the version of Python, and the digest that depends on it."""


class Statement(BaseModel):
    """What a script says about one of its runs, whatever a launcher overrides. A job's is empty.

    Attributes:
        name, dir: as the script gives them.
        task, arguments: for `fit`, the class of the task and `describe_arguments`.
        settings: a digest of the script's own settings, as far as they change what is learned.
        program: a digest of the script's file and command line.
        loops: a digest of the values of the loops around the run; empty if it is not recorded.
    """

    model_config = ConfigDict(frozen=True, defer_build=True)

    name: str = ""
    dir: str = ""
    task: str = ""
    arguments: dict[str, str] = {}
    settings: str = ""
    program: str = ""
    loops: str = ""

    def other_arguments(self, earlier: Statement) -> list[str]:
        """The names of the arguments that both have, with different values."""
        return differing_arguments(self.arguments, earlier.arguments)


def differing_arguments(present: Mapping[str, str], earlier: Mapping[str, str]) -> list[str]:
    """The names that two results of `describe_arguments` both have, with different values."""
    return [name for name, value in present.items() if not _is_same_argument(value, earlier.get(name, value))]


def _is_same_argument(present: str, earlier: str) -> bool:
    digests, _, rest = present.partition(PYTHON)
    earlier_digests, _, earlier_rest = earlier.partition(PYTHON)
    python, earlier_python = rest.partition(" ")[0], earlier_rest.partition(" ")[0]
    if python == earlier_python:  # also if neither holds a lambda
        return present == earlier
    # Of the digests before the version, the last one depends least on the version.
    return earlier_digests.split()[-1] in digests.split()


class Parent(BaseModel):
    """The checkpoint from which a run began. `id` is empty if its run had none."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    id: str
    step: int
    checkpoint: str


class RunIdentity(BaseModel):
    """The content of the file, besides `format`.

    Attributes:
        id: of one line of history. A branch, a roll-back and a copy that trains on each get a new one.
        ancestors: the ids of the parent, of its parent, and so on.
        path, inode: of the directory when the run last trained. A move keeps the inode, and a restore the path.
        began: the time of its first step, in seconds since 1970; 0 until then.
        saved_step: that of its newest checkpoint.
        command: a digest of the command that last trained it.
    """

    model_config = ConfigDict(frozen=True, defer_build=True)

    id: str
    parent: Parent | None = None
    ancestors: list[str] = []
    path: str = ""
    inode: int = 0
    began: float = 0.0
    saved_step: int = NO_STEP
    command: str = ""
    statement: Statement = Statement()

    @classmethod
    def of(cls, content: Any) -> RunIdentity | None:
        """None for damaged content. Raises SettingsError for a newer format."""
        if not isinstance(content, dict):
            return None
        if content.get("format", FORMAT) != FORMAT:
            raise SettingsError(
                f"identity.json of the run has format {content['format']!r}, but this version of hpctrain reads "
                f"format {FORMAT}: install a newer one"
            )
        try:
            return cls.model_validate(content)
        except ValueError:
            return None

    @classmethod
    def read(cls, run_dir: RunDir) -> RunIdentity | None:
        """From the file, or else from the newest checkpoint. None for a run that has no id yet."""
        return cls.of(read_json_object(run_dir.identity)) or cls.of(newest_copies(run_dir).get("identity"))

    def content(self) -> dict[str, Any]:
        """As in the file."""
        return {"format": FORMAT, **self.model_dump()}

    def write(self, run_dir: RunDir) -> None:
        """Raises HpctrainError."""
        write_json(run_dir.identity, self.content())

    def changed(self, **fields: Any) -> RunIdentity:
        """A copy with other values."""
        return self.model_copy(update=fields)

    def at(self, run_dir: RunDir) -> RunIdentity:
        """A copy that belongs to this directory."""
        return self.changed(path=str(run_dir.path.resolve()), inode=run_dir.path.stat().st_ino)

    def belongs_to(self, run_dir: RunDir) -> bool:
        """False if the directory is a copy."""
        here = self.at(run_dir)
        return self.path == here.path or self.inode == here.inode

    @property
    def lineage(self) -> list[str]:
        """Its own id, and those of its ancestors."""
        return [self.id, *self.ancestors]


def new_identity(parent: RunIdentity | None = None, checkpoint: Path | None = None, step: int = 0) -> RunIdentity:
    """That of a run that begins with this checkpoint of `parent`, or without one at step 0."""
    run_id = secrets.token_hex(8)
    if checkpoint is None:
        return RunIdentity(id=run_id)
    origin = Parent(id=parent.id if parent else "", step=step, checkpoint=str(checkpoint.resolve()))
    return RunIdentity(id=run_id, parent=origin, ancestors=parent.lineage if parent else [])


def copies_in(checkpoint: Path) -> Mapping[str, Any]:
    """The "identity" and the "record" in the state of a checkpoint; empty if it has none, or is encrypted."""
    state = checkpoint / manifest.STATE
    if not state.is_file():
        return {}
    copies = (read_json_object(state) or {}).get("run")
    return copies if isinstance(copies, dict) else {}


def newest_copies(run_dir: RunDir) -> Mapping[str, Any]:
    """`copies_in` the newest checkpoint that has them."""
    for name in sorted(run_dir.storage.names(), reverse=True):
        if copies := copies_in(run_dir.checkpoints / name):
            return copies
    return {}
