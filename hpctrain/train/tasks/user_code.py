"""Tells the code of a user from that of libraries."""

from __future__ import annotations

import sys
import sysconfig


def is_library(name: str) -> bool:
    """Whether the module with this name belongs to Python, to hpctrain or to an installed package."""
    file = str(getattr(sys.modules.get(name), "__file__", ""))
    is_installed = "site-packages" in file or "dist-packages" in file or file.startswith(sysconfig.get_path("stdlib"))
    return is_installed or name.partition(".")[0] in ("hpctrain", *sys.builtin_module_names)
