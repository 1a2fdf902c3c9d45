"""Calls a function when the script has imported a library, which may read variables that the script sets before."""

from __future__ import annotations

import builtins
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Hook = Callable[[ModuleType], object]
Context = Callable[[], AbstractContextManager[object]]


def after_import(name: str, hook: Hook) -> None:
    """Call `hook` once with the module of this name: now, if it is loaded."""
    if name in sys.modules:
        hook(sys.modules[name])
    else:
        sys.meta_path.insert(0, _HookFinder(name, hook, nullcontext))


def around_import(name: str, context: Context) -> None:
    """Load the module of this name, which must not be loaded yet, inside of this context."""
    sys.meta_path.insert(0, _HookFinder(name, lambda _: None, context))


def before_import_statement(package: str, hook: Callable[[], object]) -> None:
    """Call `hook` once, at the next statement that imports this package or a part of it, even if it is loaded."""
    original, hooks = builtins.__import__, [hook]

    def import_(name: str, *args: Any, **kwargs: Any) -> ModuleType:
        if hooks and name.partition(".")[0] == package:
            if builtins.__import__ is import_:  # else another wrapper calls this one
                builtins.__import__ = original
            hooks.pop()()
        return original(name, *args, **kwargs)

    builtins.__import__ = import_


def hide_until_imported(package: str) -> None:
    """Take a loaded package out of `sys.modules`. An import brings back the same modules."""
    hidden = {name: sys.modules.pop(name) for name in [*sys.modules] if name.partition(".")[0] == package}
    after_import(package, lambda _: sys.modules.update(hidden))


class _HookFinder:
    """It stays until the module is loaded, because libraries also search for one only to see that it is installed."""

    def __init__(self, name: str, hook: Hook, context: Context) -> None:
        self._name = name
        self._hook = hook
        self._context = context

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if spec := finder.find_spec(name, path, target):
                if spec.loader:
                    spec.loader = _HookLoader(spec.loader, self._on_loaded, self._context)  # type: ignore[assignment]
                return spec
        return None

    def _on_loaded(self, module: ModuleType) -> None:
        if self._name:  # another hook may import the module again while it loads
            self._name = ""
            self._hook(module)


class _HookLoader:
    def __init__(self, loader: Any, hook: Hook, context: Context) -> None:
        self._loader = loader
        self._hook = hook
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__
        module.__loader__ = module.__spec__.loader = self._loader
        with self._context():
            self._loader.exec_module(module)
        self._hook(sys.modules[module.__name__])  # a loader may have put another module in its place
