"""`GradientAverage`: what the gradients in a user's loop ask of the `Synchronizer` that averages them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from hpctrain.parallel.division import Division
from hpctrain.parallel.plan import Plan


class GradientAverage(Protocol):
    """`Synchronizer` describes the members."""

    plan: Plan
    division: Division

    @property
    def has_passes(self) -> bool: ...

    @property
    def is_sending(self) -> bool: ...

    def means(self) -> Sequence[Any]: ...

    def restart(self, *, is_used: bool) -> None: ...
