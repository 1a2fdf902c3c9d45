"""Lets layers communicate although the ranks may run different ones, as with stochastic depth or a rare head.

    rank 0    layer 1    layer 2    layer 3    end of the pass
    rank 1    layer 1    layer 3               end of the pass
              together   apart from here on, without further messages

Before a layer communicates, the ranks compare its number, in a message that has the same size for all layers. The end
of a pass has the number 0, so a rank that has run its last layer still answers the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from hpctrain.collectives.group import Group


class LayerMeetings:
    """Tells each layer of a model whether all replicas run it now."""

    def __init__(self, group: Group, warn: Callable[[str], None]) -> None:
        self._group, self._warn = group, warn
        self._is_in_step = self._is_together = self._has_warned = False

    @contextmanager
    def step(self) -> Iterator[None]:
        """Context for the passes of a step, on all ranks. Outside of it, one rank may call the model alone."""
        self._is_in_step = self._is_together = True
        try:
            yield
        finally:
            self._is_in_step = self._is_together = False

    def meet(self, number: int, count: int = 0) -> int | None:
        """Return the sum of `count` over the ranks if they all have come with this `number`, and else None."""
        if not self._is_together:
            return None
        total, numbers, squares = self._group.all_reduce(np.array([count, number, number * number])).tolist()
        if self._group.size * squares == numbers * numbers:  # the numbers have no variance
            return int(total)
        self._is_together = False
        if not self._has_warned:
            self._has_warned = True
            self._warn(
                "in some steps, the ranks run different BatchNorm layers. From the first such layer on, each rank then "
                "normalises with its own samples"
            )
        return None

    def end_pass(self) -> None:
        """After each forward pass and each backward pass of a step. All ranks."""
        self.meet(0)
        self._is_together = self._is_in_step
