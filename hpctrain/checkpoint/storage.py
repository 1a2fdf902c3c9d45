"""The interface of a place that keeps checkpoints. No other module of this subpackage touches their files.

A storage knows names and bytes, and nothing of ranks, arrays or manifests. `folder.py` implements it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, BinaryIO, Protocol

from hpctrain.security.cipher import SecretKey

Location = Path | str
"""Where a checkpoint is, for the user."""


class NewFile(Protocol):
    """A file that is being written, from its first byte to its last."""

    def write(self, content: bytes | memoryview, /) -> object:
        """Append all of `content`, which may change afterwards."""

    def close(self) -> None:
        """Return when the file would survive a power failure. Another thread may call it."""


class Storage(Protocol):
    """The checkpoints of one run, each a set of files under a name such as "step-00000100".

    A checkpoint begins as a draft, which is not listed until it is published. There is one draft at a time. Every rank
    has its own object for the same storage: one rank begins, publishes and removes, and all create and read files.

    Methods raise OSError, with a `strerror` for the user; FileNotFoundError if a checkpoint or a file does not exist.
    """

    @property
    def key(self) -> SecretKey | None:
        """That of an encrypted run. Writers and readers apply it: the storage only sees encrypted bytes."""

    @property
    def heads(self) -> dict[str, Any] | None:
        """For a writer, the heads of the manifests that it has read, so that a save need not open them all again."""

    def location(self, name: str = "") -> Location:
        """Where the checkpoint of this name is, or the storage itself. It need not exist."""

    def names(self) -> list[str]:
        """The published checkpoints, damaged or not, in any order. Each name contains the one given to `publish`."""

    def sizes(self, name: str) -> dict[str, int]:
        """The files of a checkpoint or a draft, each with its number of bytes."""

    def open(self, name: str, file: str) -> BinaryIO:
        """A file of a checkpoint or a draft, to be read from any position."""

    def begin(self, name: str) -> str:
        """Create an empty draft for `name`, and return the draft's name. Drafts of earlier writers are removed."""

    def create(self, draft: str, file: str) -> NewFile:
        """A new file in a draft."""

    def publish(self, draft: str, name: str) -> None:
        """Turn a draft into the checkpoint `name`. If there is one, either it or the new one is listed at any time."""

    def remove(self, name: str) -> None:
        """Delete a checkpoint or a draft. If this is interrupted, the checkpoint is complete or no longer listed."""

    def room_for(self, num_bytes: int, why: str) -> str:
        """The end of a message on a checkpoint of this size that failed with the `strerror` `why`: the free space."""
