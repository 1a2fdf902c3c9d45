"""`train()` and `eval()` of a schedule-free optimizer, which change weights outside of `step()`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any


def has_modes(optimizer: object) -> bool:
    """Whether it has `train()` and `eval()`, with which schedule-free optimizers change the weights."""
    return all(callable(getattr(type(optimizer), name, None)) for name in ("train", "eval"))


class ModeHooks:
    """Until `remove`, both methods run in `updating()`, where the optimizer has the weights and state of a step."""

    def __init__(
        self, optimizer: Any, is_in_step: Callable[[], bool], updating: Callable[[], AbstractContextManager[object]]
    ) -> None:
        self._optimizer = optimizer
        self._is_in_step = is_in_step
        self._updating = updating
        self._is_switching = False
        optimizer.train = partial(self._switch, optimizer.train)
        optimizer.eval = partial(self._switch, optimizer.eval)

    def _switch(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_switching or self._is_in_step():  # eval() may call train(False)
            return method(*args, **kwargs)
        self._is_switching = True
        try:
            with self._updating():
                return method(*args, **kwargs)
        finally:
            self._is_switching = False

    def remove(self) -> None:
        """Give the optimizer the methods of its class again."""
        del self._optimizer.train, self._optimizer.eval


class OptimizerModes:
    """Switches the optimizers that have modes, for a loop that is not the user's."""

    def __init__(self, optimizers: Iterable[Any]) -> None:
        self.optimizers = [*filter(has_modes, optimizers)]
        self._trains: bool | None = None  # a checkpoint may have either mode

    def switch(self, *, trains: bool) -> bool:
        """Returns whether weights may have changed. All ranks."""
        if trains == self._trains:
            return False
        self._trains = trains
        for optimizer in self.optimizers:
            if trains:
                optimizer.train()
            else:
                optimizer.eval()
        return bool(self.optimizers)
