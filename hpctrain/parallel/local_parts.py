"""`distribute(..., parts="local")`: the user's loop sees the parts of its rank, and not the whole model.

Training is the same in both modes. In a pipeline hpctrain still works with the user's whole module: the loop gets a
`LocalStage` in its place, and its optimizers hide the parameters of other stages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

from hpctrain.errors import SettingsError
from hpctrain.launch.environment import PARTS, default_parts
from hpctrain.parallel.memory import is_torch

_WHOLE_MODULES: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by `LocalStage`
_OTHER_STAGES: WeakKeyDictionary[Any, _OtherStages] = WeakKeyDictionary()  # by optimizer


def chosen_parts(argument: str | None) -> str:
    """The argument `parts` of `distribute`, or else the environment variable. Raises SettingsError."""
    name, parts = "parts", argument
    if parts is None:
        name, parts = PARTS, default_parts()
    if parts not in ("whole", "local"):
        raise SettingsError(f'{name}={parts!r}: use "whole", or "local" for a loop that sees the parts of its rank')
    return parts


class _OtherStages:
    """Takes the parameters of other stages, and their state, out of an optimizer, and puts them back."""

    def __init__(self, parameters: Set[Any]) -> None:
        self._parameters = parameters
        self._groups: list[list[Any]] = []
        self._state: dict[Any, Any] = {}

    def hide(self, optimizer: Any) -> None:
        self._groups = [group["params"] for group in optimizer.param_groups]
        for group in optimizer.param_groups:
            group["params"] = [parameter for parameter in group["params"] if parameter not in self._parameters]
        self._state = {key: optimizer.state.pop(key) for key in [*optimizer.state] if key in self._parameters}

    def show(self, optimizer: Any) -> None:
        for group, parameters in zip(optimizer.param_groups, self._groups, strict=False):  # the loop may add groups
            group["params"] = parameters
        optimizer.state.update(self._state)


def register_stage(stage: Any, module: Any, optimizers: Sequence[Any]) -> None:
    """From now on a `LocalStage` stands for `module`, and these optimizers have only its parameters."""
    _WHOLE_MODULES[stage] = module
    of_other_stages = {*module.parameters()} - {*stage.parameters()}
    for optimizer in optimizers:
        _OTHER_STAGES[optimizer] = _OtherStages(of_other_stages)
        _OTHER_STAGES[optimizer].hide(optimizer)


def restore_optimizers(optimizers: Sequence[Any]) -> None:
    """Give them the parameters of all stages for good."""
    for optimizer in optimizers:
        if optimizer in _OTHER_STAGES:
            _OTHER_STAGES.pop(optimizer).show(optimizer)


def whole_module(model: Any) -> Any:
    """The module for which a `LocalStage` stands; any other object itself."""
    return next((module for stage, module in _WHOLE_MODULES.items() if stage is model), model)


@contextmanager
def with_all_stages(model: Any, optimizers: Sequence[Any]) -> Iterator[Any]:
    """Context in which optimizers, and the model that it gives, have all stages. `model` may contain a `LocalStage`."""
    with ExitStack() as stack:
        for optimizer, other_stages in _OTHER_STAGES.items():
            if optimizer in optimizers:
                other_stages.show(optimizer)
                stack.callback(other_stages.hide, optimizer)
        layers = [*model.named_modules()] if is_torch(model) else []
        for name, layer in layers:
            if name and layer in _WHOLE_MODULES:
                model.set_submodule(name, _WHOLE_MODULES[layer])
                stack.callback(model.set_submodule, name, layer)
        yield whole_module(model)
