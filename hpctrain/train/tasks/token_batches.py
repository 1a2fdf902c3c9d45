"""Counts the tokens of a rank's batch, and cuts it into micro-batches within `training.micro_batch_tokens`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Training
from hpctrain.parallel.plan import Plan
from hpctrain.train.task_kind import TaskKind


@dataclass(frozen=True)
class TokenBatches:
    """How a loader treats the samples of a text task.

    Attributes:
        num_tokens: returns the length of a sample.
        limit: the most positions that a micro-batch may compute; 0: tokens are only counted.
        pads: whether each sample takes as many positions as the longest one of its micro-batch.
        fewest: the number of micro-batches that the job would have without a limit.
        lockstep: the ranks that need equally many micro-batches, because they communicate in each.
    """

    num_tokens: Callable[[Any], int]
    limit: int = 0
    pads: bool = True
    fewest: int = 1
    lockstep: Group | None = None

    @classmethod
    def of(cls, task: TaskKind, training: Training, plan: Plan) -> TokenBatches | None:
        """For a task whose model is distributed; None if its samples are no texts. Raises SettingsError."""
        if not task.max_tokens:
            return None
        limit = training.micro_batch_tokens
        if not limit:
            return cls(task.num_tokens)
        if limit < task.max_tokens:
            raise SettingsError(
                f"training.micro_batch_tokens is {limit:,}, but a single sample may have {task.max_tokens:,} tokens: "
                "raise it to that number, or lower data.max_tokens"
            )
        fewest = plan.accumulation.num_micro_batches
        if plan.placement.num_stages == 1:
            fewest = min(fewest, training.accumulate)  # see `num_accumulated`
        is_lockstep = plan.passes_are_collective or plan.gradient_sync.temporary_buffers is not None
        lockstep = plan.axes["data"] if is_lockstep else None
        return cls(task.num_tokens, limit, task.pads, fewest, lockstep)

    def cut(self, lengths: Sequence[int]) -> list[list[int]]:
        """Return the places of the samples of each micro-batch.

        The longest sample left goes into the first one with room. So similar lengths meet, which saves padding.
        """
        most_samples = -(-len(lengths) // self.fewest)
        parts: list[list[int]] = []
        positions: list[int] = []
        for place in sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True):
            for number, part in enumerate(parts):
                added = lengths[part[0] if self.pads else place]
                if positions[number] + added <= self.limit and len(part) < most_samples:
                    part.append(place)
                    positions[number] += added
                    break
            else:
                parts.append([place])
                positions.append(lengths[place])
        return parts

    def agreed_number(self, num_filled: int) -> int:
        """Return the number of this rank's micro-batches, including empty ones. All ranks of `lockstep`."""
        number = max(num_filled, self.fewest)
        if self.lockstep is None:
            return number
        return int(self.lockstep.all_reduce(np.array([number], np.int64), Op.MAX)[0])
