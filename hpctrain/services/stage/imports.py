"""Import path: redirects Python's module search to the copies on the node."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable


def import_from(local: Callable[[str], str]) -> None:
    """Import modules from copies from now on; `local` maps a folder to its copy, or to itself.

    Imported modules remain, but further submodules of their packages come from the copy. Folders without a copy are
    searched as before, in the same order. Modules that a copy lacks are found in the original folder.
    """
    copies = [_copy(entry, local) for entry in sys.path]
    sys.path[:] = [*copies, *(entry for entry in sys.path if entry not in copies)]
    for module in list(sys.modules.values()):
        search = getattr(module, "__path__", None)
        if isinstance(search, list):
            search[:] = [_copy(entry, local) for entry in search]
    importlib.invalidate_caches()


def _copy(folder: str, local: Callable[[str], str]) -> str:
    real = os.path.realpath(folder)
    copy = local(real)
    return folder if copy == real else copy
