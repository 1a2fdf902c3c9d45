"""Tells the modules of a user's script from those of libraries."""

from __future__ import annotations

import sys
import sysconfig
from functools import cache

LIBRARIES = {
    *("torch", "transformers", "tokenizers", "accelerate", "datasets", "hpctrain"),
    *("lightning", "pytorch_lightning", "lightning_fabric"),
}
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")


@cache
def is_of_script(module_name: str) -> bool:
    """Return whether this module is the user's own: neither installed nor part of Python."""
    package = module_name.partition(".")[0]
    if package == "__main__":
        return True
    if package in sys.stdlib_module_names or package in LIBRARIES:
        return False
    return bool(file_of(module_name)) and not is_library(module_name)


def is_library(module_name: str) -> bool:
    """Return whether it belongs to Python, to hpctrain or to an installed package. One without a file may not."""
    file = file_of(module_name)
    is_installed = "site-packages" in file or "dist-packages" in file or file.startswith(_STANDARD_LIBRARY)
    return is_installed or module_name.partition(".")[0] in ("hpctrain", *sys.builtin_module_names)


def file_of(module_name: str) -> str:
    """Return its source file, or an empty text. A lazy module is not made to load."""
    module = sys.modules.get(module_name)
    if not issubclass(type(module), type(sys)):
        return ""
    return str(object.__getattribute__(module, "__dict__").get("__file__") or "")
