"""`TaskUnfreezing`: follows callbacks that freeze or unfreeze the layers of a task's model, also across a resume.

A weight that was frozen at the start has no gradient buffer, so the model is distributed again when it begins to learn.
Giving every frozen weight a buffer from the start would cost each task with a callback memory and messages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch

from hpctrain.base.notes import warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_unfreezing import can_distribute_again
from hpctrain.parallel.distribute import close
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more
from hpctrain.run.run import Run
from hpctrain.train.tasks.torch_task_engine import TaskEngine, TaskModel
from hpctrain.train.tasks.torch_task_rates import groups_with_rate

ENTRY: Final = "unfreezing"
FORMAT = 1
IS_ADDED = "is_added"  # marks a group of parameters whose options only the checkpoint knows


class TaskUnfreezing:
    """All ranks call each method, in this order."""

    def __init__(self, run: Run, of_settings: Callable[[torch.nn.Module], Any] | None) -> None:
        """`of_settings` is `optimizer_of`, unless the task has its own optimizer."""
        self._run, self._of_settings = run, of_settings
        self.saved: dict[str, Any] = run.checkpoint.state.get(ENTRY, {}) if run.checkpoint else {}
        if self.saved.get("format", FORMAT) != FORMAT:
            raise ModelError("the checkpoint records unfrozen layers in a newer format: install a newer hpctrain")
        self._at_start: dict[str, bool] | None = None
        self._has_warned = False

    def before_distribute(self, module: torch.nn.Module, optimizer: Any) -> None:
        """Let a resumed run train the weights for which its checkpoint has optimizer state."""
        self._module, self._optimizers = module, one_or_more(optimizer)
        self._weights = dict(module.named_parameters())
        self._first_optimized = self._optimized()
        self._frozen = {name: weights for name, weights in self._weights.items() if not weights.requires_grad}
        self._unfrozen = [name for name in self.saved.get("unfrozen", ()) if name in self._frozen]
        for name in self._unfrozen:
            self._frozen.pop(name).requires_grad_(True)
        if self._unfrozen:
            self._complete_optimizer()
        lacking = self._weights.keys() - self._optimized().keys()
        for name, (number, group) in self.saved.get("added", {}).items():
            if name in lacking:
                while len(self._optimizers[number].param_groups) <= group:
                    self._optimizers[number].add_param_group({"params": [], IS_ADDED: True})
                self._optimizers[number].param_groups[group]["params"].append(self._weights[name])

    def attach(self, part: Any, engine: TaskEngine, model: TaskModel) -> None:
        """`part`: the `TaskOnRank`. At every start, `on_start` gets the model as the task has returned it."""
        self._part, self._engine, self._model = part, engine, model
        for name in self._unfrozen:
            self._weights[name].requires_grad_(False)

    def after_start(self) -> None:
        """Repeat what the callbacks of earlier starts have switched since their `on_start`."""
        self._at_start = self._switches()
        layers = dict(self._module.named_modules())
        for name, value in self.saved.get("switched", {}).items():
            if name in self._weights:
                self._weights[name].requires_grad_(value)
            elif name in layers:
                layers[name].training = value

    def newly_trained(self) -> list[str]:
        """Return the names of the weights that need `distribute_again`. Raises ModelError if that is impossible."""
        names = [name for name, weights in self._frozen.items() if weights.requires_grad]
        if names and not self._of_settings:
            optimized = self._optimized()
            if (left_out := [name for name in names if name not in optimized]) and not self._has_warned:
                self._has_warned = True
                text = f'"{left_out[0]}" is unfrozen, but in no optimizer: give optimizer() the frozen weights too'
                self._run.note(warning("unfrozen-not-trained", text))
            names = [name for name in names if name in optimized]
        if names and (self._run.privacy or not can_distribute_again(self._part.synchronizer.plan)):
            raise ModelError(
                f'a callback has unfrozen "{names[0]}", but with these settings all weights that will learn must be '
                "known at the start: return them unfrozen from model(), and freeze them in on_start() of the callback"
            )
        return names

    def distribute_again(self, names: list[str]) -> Synchronizer:
        """Weights that are frozen again keep their place, and so their optimizer state."""
        old = self._part.synchronizer
        self._unfrozen += names
        for name in names:
            del self._frozen[name]
        close(self._module)
        switches = self._switches()
        for name, weights in self._weights.items():
            weights.requires_grad_(name not in self._frozen)
        self._complete_optimizer()
        if not self._of_settings:  # the schedule scales the rate of a new group, as it does the others
            for group in groups_with_rate(self._optimizers):
                group.setdefault("lr_factor", float(group["lr"]) / self._model.base_lr)
        new = self._part.synchronizer = self._engine.synchronizer = self._model.distribute_again()
        for name, weights in self._weights.items():
            weights.requires_grad_(switches[name])
        new.plan.precision.load_state(old.plan.precision.state())
        self._run.tracked.add({"model": self._module})
        return new

    def state(self) -> CheckpointState:
        """Return its entry in a checkpoint, if callbacks have changed anything."""
        if self._at_start is None:
            return {ENTRY: self.saved} if self.saved else {}
        switched = {name: now for name, now in self._switches().items() if now != self._at_start.get(name, now)}
        added = {name: place for name, place in self._optimized().items() if name not in self._first_optimized}
        entry = {"unfrozen": [*self._unfrozen], "added": added, "switched": switched}
        return {ENTRY: {"format": FORMAT, **entry}} if any(entry.values()) else {}

    def _switches(self) -> dict[str, bool]:
        switches = {name: weights.requires_grad for name, weights in self._weights.items()}
        if self._module.training:  # else a callback has forgotten train(), which a resume should not repeat
            switches |= {name: layer.training for name, layer in self._module.named_modules()}
        return switches

    def _optimized(self) -> dict[str, tuple[int, int]]:
        """Return the numbers of the optimizer and of the group, by the names of the weights."""
        places = {}
        for number, optimizer in enumerate(self._optimizers):
            for index, group in enumerate(optimizer.param_groups):
                places.update(dict.fromkeys(map(id, group["params"]), (number, index)))
        return {name: places[id(weights)] for name, weights in self._weights.items() if id(weights) in places}

    def _complete_optimizer(self) -> None:
        """Give the optimizer of the settings all weights that learn. It keeps its groups, which a scheduler counts."""
        if not self._of_settings:
            return
        (optimizer,) = self._optimizers
        groups = {_kind(group): group for group in optimizer.param_groups}
        for group in self._of_settings(self._module)[0].param_groups:
            if _kind(group) in groups:
                groups[_kind(group)]["params"] = group["params"]
            else:
                optimizer.add_param_group(group)


def _kind(group: dict[str, Any]) -> tuple[Any, Any]:
    return group.get("lr_factor"), group.get("of_matrices")
