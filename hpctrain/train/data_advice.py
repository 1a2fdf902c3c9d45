"""Notes on what holds up the steps of a job: unequal parts of a batch, and reading with too few cores."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from hpctrain.base.formatting import count, size
from hpctrain.launch.cores import cores_of_node, usable_cores
from hpctrain.launch.world import World

_NOTED_EXCESS = 1.1
_NUM_DRAWN_BATCHES = 256
_MOST_DRAWN_FROM = 10**9  # NumPy's limit
_NOTED_SECONDS, _NOTED_SHARE = 1.0, 0.2
_WINDOW_SECONDS = 30.0


def notes_on_unequal_parts(num_held: Sequence[int], batch_size: int, table_bytes: int, *, shuffle: bool) -> list[str]:
    """For replicas that hold so many samples each, of a table that would fit into a node."""
    batch_size = min(batch_size, sum(num_held))
    fullest = float(min(batch_size, max(num_held)))
    if shuffle:
        held = np.array(num_held) // (sum(num_held) // _MOST_DRAWN_FROM + 1)
        parts = np.random.default_rng(0).multivariate_hypergeometric(
            held, min(batch_size, held.sum()), _NUM_DRAWN_BATCHES
        )
        fullest = parts.max(axis=1).mean()
    equal_part = -(-batch_size // len(num_held))
    if fullest <= _NOTED_EXCESS * equal_part:
        return []
    return [
        f"each rank computes the samples that it holds, so a step waits for a rank with about {fullest:,.0f} in "
        f"place of {equal_part:,}. data.partition=batch gives equal parts, and keeps all {size(table_bytes)} on each "
        "node"
    ]


class DataWaits:
    """Says once if this rank waits for its data while it has cores that do not read."""

    def __init__(self, world: World, num_workers: int, note: Callable[[str], None]) -> None:
        self._world, self._num_workers, self._note = world, num_workers, note
        self._waited = self._elapsed = 0.0
        self._num_waits = 0
        self._is_done = False

    def add(self, seconds: Mapping[str, float]) -> None:
        """Count the sections of a step."""
        if self._is_done:
            return
        elapsed = sum(seconds.values())
        self._waited += seconds["data"]
        self._elapsed += elapsed
        self._num_waits += seconds["data"] > _NOTED_SHARE * elapsed  # a single wait may be the start of workers
        if self._num_waits > 3 and self._waited > max(_NOTED_SECONDS, _NOTED_SHARE * self._elapsed):
            self._is_done = True
            if advice := self._advice():
                self._note(f"steps wait for their data {self._waited / self._elapsed:.0%} of the time, {advice}")
        elif self._elapsed > max(_WINDOW_SECONDS, 8 * elapsed):
            self._waited = self._elapsed = 0.0
            self._num_waits = 0

    def _advice(self) -> str:
        num_usable = len(usable_cores())
        num_cores = cores_of_node() // self._world.group.local_size
        if not self._world.launcher.name.startswith("mpirun"):  # srun binds a rank to all cores that it has
            num_cores = min(num_cores, num_usable)
        num_reading = min(max(self._num_workers, 1), num_usable)
        if num_reading >= num_cores:
            return ""
        advice = f"and a rank reads with {num_reading} of its {count(num_cores, 'core')}: set data.workers={num_cores}"
        if num_usable < num_cores:
            advice += ", and start with mpirun --bind-to none"
        return advice
