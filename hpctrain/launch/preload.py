"""Preloading: a process imports what a program will need, and runs the program later, or in forked copies of itself."""

from __future__ import annotations

import ast
import builtins
import os
import runpy
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from importlib.machinery import PathFinder, SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, ModuleType

from hpctrain.base.importing import importing
from hpctrain.launch.environment import LOCAL, Launcher, threads_for_imports

# Importing them sets nothing that torch reads when it loads.
_NEUTRAL = frozenset(("h5py", "hpctrain", "matplotlib", "numpy", "pandas", "PIL", "scipy", "tqdm", "yaml"))
_GPU_DRIVERS = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg")


def preload(modules: Sequence[str], launcher: Launcher, threads: int = 0) -> None:
    """Import `modules` with the threads that a rank of `launcher` gets; `threads` is run.threads."""
    with importing(), threads_for_imports(launcher, threads):
        for module in modules:
            import_module(module)


def preload_for_fork(modules: Sequence[str], size: int, threads: int = 0) -> bool:
    """Preload for `size` local ranks; returns whether they can be forked from this process."""
    if not modules or "torch" in sys.modules:  # which may have started OpenMP's threads: a copy would wait for them
        return False
    try:
        preload(modules, Launcher(LOCAL, 0, size, 0, size), threads)
    except Exception:  # the ranks will meet it again, and explain it
        return False
    return threading.active_count() == 1 and not _has_opened_gpu()


def _has_opened_gpu() -> bool:
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):
            if os.readlink(descriptor).startswith(_GPU_DRIVERS):
                return True
    return False


def imports_of_program(words: Sequence[str]) -> list[str]:
    """What can be preloaded for `python WORDS`: nothing, unless the program imports torch before any code of its own.

    That code may set variables that torch reads when it loads.
    """
    file = _source_file(words)
    try:
        source = file.read_bytes() if file and file.is_file() else b""
        statements = ast.parse(source).body
    except (OSError, SyntaxError, ValueError):
        return []
    for statement in statements:
        match statement:
            case ast.Expr(value=ast.Constant()):
                continue
            case ast.Import(names=aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(module), level=0):
                names = [module]
            case _:
                return []
        for package in (name.partition(".")[0] for name in names):
            if package == "torch":
                compiler = ["torch._dynamo"] if b"optim" in source else []  # the first optimizer imports it
                return ["torch", *compiler, "hpctrain.run.run", "hpctrain.parallel.distribute"]
            if package not in _NEUTRAL and package not in sys.stdlib_module_names:
                return []
    return []


def _source_file(words: Sequence[str]) -> Path | None:
    """None with options of Python, and for a module of a package, whose `__init__.py` runs first."""
    if words[0] != "-m":
        return None if words[0].startswith("-") else Path(words[0])
    spec = PathFinder.find_spec(words[1]) if words[1:] and words[1].isidentifier() else None
    return Path(spec.origin) if spec and spec.origin else None


def run_program(words: Sequence[str]) -> None:
    """Continue as `python SCRIPT.py ...` or `python -m MODULE ...`."""
    if words[0] == "-m":
        sys.argv = list(words[1:])
        _run_module(words[1])
        return
    script = Path(words[0]).absolute()
    sys.argv = list(words)
    if not script.is_file():
        runpy.run_path(words[0], run_name="__main__")
        return
    if not sys.flags.safe_path:
        sys.path[0] = str(script.resolve().parent)
    code = compile(script.read_bytes(), script, "exec", dont_inherit=True)
    _run_as_main(code, __file__=str(script), __loader__=SourceFileLoader("__main__", str(script)))


def _run_module(name: str) -> None:
    spec = find_spec(name)
    if spec and spec.submodule_search_locations is not None:
        spec = find_spec(f"{name}.__main__")
    if not (spec and isinstance(spec.loader, SourceFileLoader) and (code := spec.loader.get_code(spec.name))):
        runpy.run_module(name, run_name="__main__", alter_sys=True)  # it knows other loaders, and explains failures
        return
    sys.argv[0] = str(spec.origin)
    _run_as_main(
        code,
        __file__=spec.origin,
        __cached__=spec.cached,
        __loader__=spec.loader,
        __package__=spec.parent,
        __spec__=spec,
    )


def _run_as_main(code: CodeType, **attributes: object) -> None:
    """Not by runpy, which changes sys.argv[0] of a script, and removes the module before exit handlers run."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main).update(attributes, __builtins__=builtins)  # `exec` would make `__builtins__` a dict
    exec(code, vars(main))
