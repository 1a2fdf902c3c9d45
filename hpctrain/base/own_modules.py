"""Tells the modules of a user's script from those of libraries."""

from __future__ import annotations

import sys
from functools import cache
from pathlib import Path

LIBRARIES = {
    *("torch", "transformers", "tokenizers", "accelerate", "datasets", "hpctrain"),
    *("lightning", "pytorch_lightning", "lightning_fabric"),
}


@cache
def is_of_script(module_name: str) -> bool:
    """Return whether this module is the user's own: neither installed nor part of Python."""
    package = module_name.partition(".")[0]
    if package == "__main__":
        return True
    if package in sys.stdlib_module_names or package in LIBRARIES:
        return False
    file = file_of(module_name)
    return bool(file) and not {"site-packages", "dist-packages"} & {*Path(file).parts}


def file_of(module_name: str) -> str:
    """Return its source file, or an empty text. A lazy module is not made to load."""
    module = sys.modules.get(module_name)
    if not issubclass(type(module), type(sys)):
        return ""
    return str(object.__getattribute__(module, "__dict__").get("__file__") or "")
