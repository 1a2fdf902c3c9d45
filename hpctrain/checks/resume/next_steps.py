"""`NextSteps`: the batch, the rate and the loss of the step after each recent save.

A checkpoint cannot hold them, since it is complete before that step. The file is only evidence: it is not synced, and a
resume does without it if it is missing or damaged.
"""

from __future__ import annotations

import json
from collections import deque
from contextlib import suppress
from typing import Any

from hpctrain.errors import HpctrainError
from hpctrain.run_dir.run_dir import RunDir

FORMAT = 1
_MOST_SAVES = 4  # of each kind, or snapshots would soon push out the last checkpoint


class NextSteps:
    """Only rank 0 has one. A save is known by a random name, which its state holds too.

    Attributes:
        of_resumed: what followed the save that the run resumes; empty if that is not known.
    """

    def __init__(self, run_dir: RunDir, resumed: str) -> None:
        self._path, self._key = run_dir.next_steps.absolute(), run_dir.key
        self._recent: dict[bool, deque[tuple[str, Any]]] = {kind: deque(maxlen=_MOST_SAVES) for kind in (False, True)}
        self.of_resumed: dict[str, Any] = {}
        with suppress(OSError, ValueError, LookupError, TypeError, HpctrainError):
            content = self._path.read_bytes()
            stored = json.loads(self._key.unseal(content, [self._path.name], self._path) if self._key else content)
            if stored["format"] == FORMAT:
                self.of_resumed = dict(stored["saves"][resumed])
                self._recent[False].append((resumed, self.of_resumed))

    def add(self, saves: list[tuple[str, bool]], step: dict[str, Any]) -> None:
        """`saves`: their names, and whether each is a snapshot."""
        for name, is_snapshot in saves:
            self._recent[is_snapshot].append((name, step))
        content = json.dumps({"format": FORMAT, "saves": dict([*self._recent[False], *self._recent[True]])}).encode()
        with suppress(OSError):  # the next save reports a full disk
            self._path.write_bytes(self._key.seal(content, [self._path.name]) if self._key else content)
