"""`WorkerCopies`: notices when the workers of a task hold an outdated copy of its data set or of its `collate`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
import torch

from hpctrain.base.user_objects import CONTAINERS, content_of
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.train.tasks.torch_used_objects import used_by

_MOST_BYTES = 2**25  # of an array that is compared whole


class WorkerCopies:
    """Workers should stay if they can: new ones lose their caches, and repeat what their own generators have drawn."""

    def __init__(self, *roots: Any) -> None:
        self._roots = roots
        self._reached: list[Any] = []  # kept, so that no other object gets one of their ids
        self._marks: list[int] = []

    def have_changed(self) -> bool:
        """Return whether anything that they use has changed since the last call."""
        reached = [value for root in self._roots for value in used_by(root)]
        marks = []
        for value in {id(value): value for value in reached}.values():
            if type(value) in CONTAINERS:
                reached += content_of(value)
            elif type(value) is np.ndarray or (type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cpu):
                with suppress(Exception):  # such as for a tensor without values
                    stride = 1 + value.nbytes // _MOST_BYTES
                    marks.append(checksum(value[::stride] if value.ndim else value))
        marks += map(id, reached)
        before, self._marks, self._reached = self._marks, marks, reached
        return bool(before) and before != marks
