"""The package and the stand-in for CuPy use the names, parameters and constants of the real wheel.

It imports without a driver. make installs it into a folder of its own, so that all other tests run without it.
Methods of CuPy's objects are checked in two steps: tests call those of the stand-in, which are compared here.
"""

from __future__ import annotations

import ast
import ctypes
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import reduce
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

ROOT = Path(__file__).parents[3]
WHEEL = Path(sys.prefix, "cupy-wheel")
OF_CUPY = re.compile(r"(?:self\._)?(cupy|xp|nccl)\.(?!_foreach)([\w.]+)")  # `xp` may also be torch
WRONG = "cupy.cuda.Strem()\nxp.zeros(3, device=0)\nnccl.groupStart(1)\nnccl.NcclCommunicator(2)\n"


def test_the_package_and_the_stand_in_fit_the_wheel(tmp_path: Path) -> None:
    assert WHEEL.exists(), f"pip install --no-deps --target {WHEEL} cupy-cuda13x cuda-pathfinder"
    # CuPy's binding of NCCL only imports beside a library with these symbols. None of them is called.
    (binding,) = WHEEL.glob("cupy_backends/cuda/libs/nccl.*.so")
    symbols = {*re.findall(rb"(?<=\0)nccl[A-Z]\w+(?=\0)", binding.read_bytes())}
    source = b"".join(b'extern "C" int %s() { return 0; }\n' % symbol for symbol in symbols)
    options = ["-shared", "-fPIC", "-Wl,-soname,libnccl.so.2", "-o", tmp_path / "nccl.so"]
    subprocess.run(["g++", "-xc++", "-", *options], input=source, check=True)
    done = subprocess.run([sys.executable, __file__, tmp_path / "nccl.so"], stdout=subprocess.PIPE, check=True)
    found = json.loads(done.stdout)
    faults = [f"{place}: {fault}" for part in ("package", "stand-in") for place, fault in found[part].items() if fault]
    assert not faults, "\n".join(faults)
    assert [*map(bool, found["wrong"].values())] == [True] * 4
    assert {"cupy.cuda.nccl.NcclCommunicator.reduceScatter", "cupy.ndarray.astype"} <= found["stand-in"].keys()
    assert any("nccl.NcclCommunicator" in place for place in found["package"])


def signature(function: Any) -> inspect.Signature | None:
    """Cython writes it into the first line of the docstring, with C types. None for ufuncs, which take any."""
    if type(function).__name__ == "ufunc":
        return None
    if inspect.isbuiltin(function) and function.__text_signature__ == "($self, /)":
        return inspect.Signature()  # from Python 3.13, this stands for a C function without arguments
    try:
        return inspect.signature(function)
    except ValueError:
        if not (words := re.match(r"[\w.]+\((.*)\)", function.__doc__ or "")):
            return None
    parts = filter(None, re.sub(r"\(.*?\)|\[.*?\]", "", words[1]).split(", "))
    names = [re.split("[=:]", part)[0].split()[-1] + "=None" * ("=" in part) for part in parts]
    return inspect.signature(eval(f"lambda {', '.join(names)}: None"))


def faults_of_source(source: str, file: str, cupy: Any) -> Iterator[tuple[str, str]]:
    """Each use of CuPy, with what is wrong with it, or nothing."""
    nodes = [*ast.walk(ast.parse(source))]
    calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
    inner = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node not in inner and (name := OF_CUPY.fullmatch(ast.unparse(node))):
            place, call = f"{file}:{node.lineno}:{node.col_offset} {name[0]}", calls.get(node)
            try:
                function = reduce(getattr, name[2].split("."), cupy.cuda.nccl if name[1] == "nccl" else cupy)
                if call and (parameters := signature(function)):
                    is_open = any(isinstance(argument, ast.Starred) for argument in call.args)
                    bind = parameters.bind_partial if is_open else parameters.bind
                    bind(*call.args, **{keyword.arg: None for keyword in call.keywords if keyword.arg})
                yield place, ""
            except (AttributeError, TypeError) as error:
                yield place, str(error)


def faults_of_stand_in(ours: Any, real: Any, place: str) -> Iterator[tuple[str, str]]:
    """It may leave out last parameters that have defaults. Its modules also hold its own machinery."""
    if isinstance(ours, int):
        yield place, f"{ours} instead of {real}" * (ours != real)
    is_own = str(getattr(ours, "__module__", getattr(ours, "__name__", ""))).startswith("cupy")
    is_called = inspect.isfunction(ours) or place.endswith(("Stream", "Event", "Device", "NcclCommunicator"))
    if is_own and is_called and (theirs := signature(real)):
        own = inspect.signature(ours).parameters
        in_order = [name for name, one in own.items() if one.kind != one.KEYWORD_ONLY]
        needed = {name for name, one in theirs.parameters.items() if one.default is one.empty and "*" not in str(one)}
        fits = needed <= {*own} <= {*theirs.parameters} and in_order == [*theirs.parameters][: len(in_order)]
        yield place, "" if fits else f"{[*own]} instead of {theirs}"
    if isinstance(ours, SimpleNamespace) or (is_own and (inspect.ismodule(ours) or inspect.isclass(ours))):
        for name, value in vars(ours).items():
            if name.startswith("_") or name == "Memory":  # of its machinery, with the name of another class
                continue
            if hasattr(real, name):
                yield from faults_of_stand_in(value, getattr(real, name), f"{place}.{name}")
            elif is_offered(ours, name, value):
                yield f"{place}.{name}", "CuPy does not have it"


def is_offered(owner: Any, name: str, value: Any) -> bool:
    if inspect.ismodule(owner):
        return name.startswith("NCCL_") or getattr(value, "__module__", "") == "cupy"
    return callable(value) or isinstance(value, property)


def import_cupy(folder: Path) -> Any:
    for name in [name for name in sys.modules if name.startswith("cupy")]:
        del sys.modules[name]
    sys.path.insert(0, str(folder))
    import_module("cupy.cuda.nccl")
    return sys.modules["cupy"]


def main() -> None:
    ctypes.CDLL(sys.argv[1])
    stand_in, real = import_cupy(ROOT / "tests" / "without_gpu"), import_cupy(WHEEL)
    stand_in.cuda.MemoryPool = type(stand_in.get_default_memory_pool())
    sources = {
        str(file): text for file in (ROOT / "hpctrain").rglob("*.py") if OF_CUPY.search(text := file.read_text())
    }
    found = {
        "package": dict(fault for file, text in sources.items() for fault in faults_of_source(text, file, real)),
        "stand-in": dict(faults_of_stand_in(stand_in, real, "cupy")),
        "wrong": dict(faults_of_source(WRONG, "", real)),
    }
    json.dump(found, sys.stdout)


if __name__ == "__main__":
    main()
