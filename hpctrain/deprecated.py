"""Deprecated names: what a release offered keeps working under its old name, with a DeprecationWarning.

A module that moves gets a line in `MOVED_MODULES`, and leaves no file behind.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])

MOVED_MODULES: Mapping[str, tuple[str, ...]] = {
    "hpctrain.collectives.cost": ("hpctrain.costs.collectives",),
    "hpctrain.collectives.tuning.links": (
        "hpctrain.costs.links",
        "hpctrain.costs.collectives",
        "hpctrain.collectives.tuning.table",
    ),
    "hpctrain.models.initial_weights": ("hpctrain.nn.initial_weights",),
    "hpctrain.models.torch_outputs": ("hpctrain.models.outputs",),
    "hpctrain.optim.schedule": ("hpctrain.optim.learning_rate",),
    "hpctrain.parallel.consensus": ("hpctrain.parallel.distribute",),
    "hpctrain.parallel.parallel_plan": ("hpctrain.parallel.plan",),
    "hpctrain.study.cost_model": ("hpctrain.costs.cost_model",),
    "hpctrain.study.fabric": ("hpctrain.costs.fabric",),
    "hpctrain.study.imbalance": ("hpctrain.costs.imbalance",),
    "hpctrain.study.links": ("hpctrain.costs.links",),
    "hpctrain.study.network": ("hpctrain.costs.network",),
    "hpctrain.study.schedules": ("hpctrain.costs.message_schedules",),
    "hpctrain.study.simulate": ("hpctrain.costs.simulate",),
    "hpctrain.study.strategy": ("hpctrain.costs.strategy",),
    "hpctrain.study.traffic": ("hpctrain.costs.traffic",),
}
"""By the old path of a module, the modules that have its names. A package needs a line, and so does each module."""

RENAMED: Mapping[str, Mapping[str, str]] = {
    "hpctrain.collectives.cost": {"Model": "CollectiveCost"},
    "hpctrain.study.forecast": {"Point": "ForecastPoint"},
    "hpctrain.study.grade": {"Compared": "ComparedTimes"},
    "hpctrain.study.simulate": {"Simulated": "SimulationResult"},
    "hpctrain.study.traffic": {"Placement": "Allocation"},
}
"""By the old path of a module, the new names of old ones. A module that has not moved uses `renamed_in`."""


class MovedModuleFinder:
    """The finder and loader of `MOVED_MODULES`: the last entry of `sys.meta_path`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """None for a module that has not moved."""
        if name not in MOVED_MODULES:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED_MODULES)
        return ModuleSpec(name, cast(Any, self), is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """An ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        """Give the module the public names of its successors."""
        successors = MOVED_MODULES[module.__name__]
        warn(module.__name__, " and ".join(successors), stacklevel=2)  # warnings skip the frames of importlib
        names = vars(module)
        for successor in reversed(successors):
            names.update({name: value for name, value in vars(import_module(successor)).items() if name[0] != "_"})
        names.update({old: names[new] for old, new in RENAMED.get(module.__name__, {}).items()})


def warn(old: str, new: str, stacklevel: int = 2) -> None:
    """Say that `new` replaces `old`; `stacklevel` counts from the caller."""
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=stacklevel + 1)


def renamed_in(module: str) -> Callable[[str], Any]:
    """The `__getattr__` of a module that has names in `RENAMED`."""

    def get(name: str) -> Any:
        if name not in RENAMED[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn(f"{module}.{name}", RENAMED[module][name])
        return getattr(sys.modules[module], RENAMED[module][name])

    return get


class RenamedAttribute:
    """In the body of a class, `old = RenamedAttribute("new")`."""

    def __init__(self, new: str) -> None:
        self._old = self._new = new
        self.__doc__ = f"Internal: the deprecated name of `{new}`."

    def __set_name__(self, owner: type, name: str) -> None:
        self._old = f"{owner.__name__}.{name}"

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        warn(self._old, self._new)
        return getattr(instance, self._new)


def moved_method(attribute: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """In the body of a class, `save = moved_method("saver", Saver.save)` for what is now `self.saver.save`."""

    @wraps(method)
    def call(self: object, *arguments: Any, **keywords: Any) -> Any:
        warn(f"{type(self).__name__}.{method.__name__}", f"{attribute}.{method.__name__}")
        return method(getattr(self, attribute), *arguments, **keywords)

    return call


def renamed_arguments(**new_names: str) -> Callable[[Function], Function]:
    """Let a function, or the constructor of a class, accept old names of keyword arguments: `old="new"`."""

    def decorate(target: Any) -> Any:
        function = vars(target)["__init__"] if isinstance(target, type) else target

        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            for old in new_names.keys() & keywords.keys():
                warn(f"{target.__qualname__}({old}=...)", f"{new_names[old]}=...")
                keywords[new_names[old]] = keywords.pop(old)  # wins, because `dataclasses.replace` passes both
            return function(*arguments, **keywords)

        vars(call)["new_names"] = new_names
        if not isinstance(target, type):
            return call
        cast(Any, target).__init__ = call
        return target

    return decorate
