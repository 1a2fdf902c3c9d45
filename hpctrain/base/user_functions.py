"""Finds the function or class of a user that a setting names as "package.module:function"."""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Callable, Iterable
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from hpctrain.errors import ModelError


def find_function(setting: str, factory: str) -> Callable[..., Any]:
    """The function that a setting gives as "package.module:function". Raises ModelError if there is none."""
    module_name, _, function_name = factory.partition(":")
    main = sys.modules["__main__"]
    is_running = Path(getattr(main, "__file__", None) or "").stem == module_name and hasattr(main, function_name)
    try:
        module = main if is_running else importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if module_name != missing and not module_name.startswith(missing + "."):
            raise  # the module exists, but something that it imports does not
        meant = _nearest(missing, _siblings(missing)) or "."
        raise ModelError(
            f'{setting} is "{factory}", but there is no module "{missing}"{meant} Start the job in the '
            "directory that contains it, or install it"
        ) from None
    function = getattr(module, function_name, None)
    if not callable(function):
        callables = [name for name, value in vars(module).items() if callable(value)]
        raise ModelError(
            f'{setting} is "{factory}", but "{module_name}" has no function '
            f'"{function_name}"{_nearest(function_name, callables)}'
        )
    return function  # type: ignore[no-any-return]


def _siblings(module_name: str) -> list[str]:
    """The modules in the folder in which `module_name` should be."""
    package, _, _ = module_name.rpartition(".")
    path = getattr(importlib.import_module(package), "__path__", []) if package else None
    prefix = f"{package}." if package else ""
    return [prefix + module.name for module in pkgutil.iter_modules(path)]


def _nearest(name: str, known: Iterable[str]) -> str:
    matches = get_close_matches(name, list(known), n=1)
    return f'; did you mean "{matches[0]}"?' if matches else ""
