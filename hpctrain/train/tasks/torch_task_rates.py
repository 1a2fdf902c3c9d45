"""Who sets the learning rates of a task: the settings, its schedulers, or its callbacks."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from math import nan
from typing import Any
from zlib import crc32

from torch.optim.lr_scheduler import ReduceLROnPlateau

from hpctrain.errors import ModelError
from hpctrain.parallel.trainable import one_or_more
from hpctrain.run.run import Run
from hpctrain.train.task import Callback

# The rate that the trainer has left in a group; None once the task has changed it. Checkpoints save it with the group.
_LEFT_RATE = "lr_of_settings"


def groups_with_rate(optimizer: Any) -> list[dict[str, Any]]:
    """Return the groups of one or several optimizers, except those for which the optimizer chooses the rate."""
    return [group for one in one_or_more(optimizer) for group in one.param_groups if group.get("lr") is not None]


def is_set_by_task(group: Mapping[str, Any]) -> bool:
    """Whether code of the task has changed the rate of this group, which the settings then leave alone."""
    return _LEFT_RATE in group and group[_LEFT_RATE] != float(group["lr"])


def watch_rates(groups: Sequence[dict[str, Any]]) -> None:
    """From now on, a change of the rates of these groups counts as one by the task."""
    for group in groups:
        group[_LEFT_RATE] = float(group["lr"])


def step_at_rate(optimizer: Any, learning_rate: float) -> None:
    """Make a step, with this rate for the groups that follow the settings."""
    following = []
    for group in groups_with_rate(optimizer):
        if is_set_by_task(group):
            group[_LEFT_RATE] = None
        else:
            group["lr"] = learning_rate * group.get("lr_factor", 1.0)
            following.append(group)
    optimizer.step()
    watch_rates(following)  # only now, because some optimizers write their rate


def next_rate(optimizer: Any, of_settings: Callable[[int, int], float] | None, step: int, total_steps: int) -> float:
    """Return the rate of the settings while some group follows them, and else that of the first group."""
    groups = groups_with_rate(optimizer)
    if of_settings and not all(map(is_set_by_task, groups)):
        return of_settings(step, total_steps)
    return float(groups[0]["lr"]) if groups else nan


class SchedulerSteps(Callback):
    """Makes a step of the task's schedulers after each step."""

    def __init__(self, schedulers: Sequence[Any], optimizer: Any, total_steps: int, run: Run) -> None:
        """Call it before a checkpoint is loaded. Raises ModelError for a scheduler that wants a growing metric."""
        self._schedulers = schedulers
        self._plateaus = [scheduler for scheduler in schedulers if isinstance(scheduler, ReduceLROnPlateau)]
        if any(scheduler.mode == "max" for scheduler in self._plateaus):
            raise ModelError(
                'schedule() returned a ReduceLROnPlateau with mode="max", but it gets the validation loss, and would '
                'lower the rate while the model improves: use mode="min", or keep the scheduler in a callback, and '
                "call its step() with your metric in on_evaluate()"
            )
        self._optimizer = optimizer
        self._run = run
        self._total_steps = total_steps
        self._first_rates = [float(group["lr"]) for group in groups_with_rate(optimizer)]
        self._first_states = _checksum([scheduler.state_dict() for scheduler in schedulers])

    @property
    def follows_validation(self) -> bool:
        """Whether the validation loss decides a rate."""
        return bool(self._plateaus)

    def on_step(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """Except for those that need a metric."""
        for scheduler in self._schedulers:
            if scheduler not in self._plateaus:
                scheduler.step()

    def on_evaluate(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """ReduceLROnPlateau gets the validation loss."""
        for scheduler in self._plateaus:
            scheduler.step(metrics["test_loss"])

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the schedulers, and what they were created for."""
        states = [scheduler.state_dict() for scheduler in self._schedulers]
        return {"schedulers": states, "total_steps": self._total_steps, "first_states": self._first_states}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """A saved state also has the length of the schedule, so it is not used if that length has changed."""
        if self._has_other_length(state) and not self._plateaus:
            self._repeat_steps(state["schedulers"][0].get("last_epoch", self._run.num_steps))
            return
        for scheduler, saved in zip(self._schedulers, state["schedulers"], strict=True):
            scheduler.load_state_dict(saved)

    def _has_other_length(self, state: Mapping[str, Any]) -> bool:
        if "total_steps" in state:
            return bool(state["total_steps"] != self._total_steps and state["first_states"] != self._first_states)
        # Older checkpoints show it only in the attributes of torch's schedulers.
        return any(
            saved.get(name) != scheduler.state_dict().get(name)
            for scheduler, saved in zip(self._schedulers, state["schedulers"], strict=True)
            for name in ("T_max", "total_steps", "total_iters")
        )

    def _repeat_steps(self, num_steps: int) -> None:
        for group, rate in zip(groups_with_rate(self._optimizer), self._first_rates, strict=True):
            group["lr"] = rate
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch expects a step of the optimizer first
            for _ in range(min(num_steps, self._total_steps)):
                for scheduler in self._schedulers:
                    scheduler.step()
        self._run.note(f"the learning rate follows the task's schedule for the new total of {self._total_steps} steps")


def _checksum(state: Any) -> int:
    """Of the numbers in nested dicts and lists; the text of other objects may have addresses."""
    if isinstance(state, Mapping):
        state = [*state.items()]
    if isinstance(state, list | tuple):
        return crc32(repr([*map(_checksum, state)]).encode())
    return hash(state) if isinstance(state, int | float) else 0
