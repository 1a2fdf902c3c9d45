"""With this folder on PYTHONPATH, each Python process loads the emulator when it first imports torch."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


class _EmulatorFirst(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        del sys.modules["torch"]
        importlib.import_module("cuda_emulator")  # which imports torch


class _Finder:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name == "cuda_emulator":  # without the stand-in for CuPy that lies beside it
            return PathFinder.find_spec(name, [__file__.rsplit(os.sep, 3)[0]])
        if name == "torch" and "cuda_emulator" not in sys.modules and (spec := PathFinder.find_spec(name)):
            spec.loader = _EmulatorFirst(name, spec.origin)
            return spec
        return None


sys.meta_path.insert(0, _Finder())
