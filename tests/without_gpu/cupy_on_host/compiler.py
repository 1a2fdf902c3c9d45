"""Compiles CuPy's kernels with g++, into a cache that all checkouts share."""

import ctypes
import hashlib
import os
import re
import subprocess
import tempfile
from pathlib import Path

import cupy

from cupy_on_host.cuda_api import KERNELS

CACHE = Path(os.environ.get("CUPY_ON_HOST_CACHE") or Path.home() / ".cache" / "hpctrain-cupy-on-host")
INCLUDE = Path(cupy.__file__).parent / "_core" / "include"
SOURCES = set()
"""Of all kernels that this process has used, as CuPy would give them to NVRTC."""
_HEADER = Path(__file__).with_name("host.h")
_OPTIONS = ("-std=c++17", "-O1", "-w", "-fpermissive", "-fwrapv", "-fPIC", "-shared", "-nostdlib", "-Wl,-Bsymbolic")


def compile_module(source, options=(), **_):
    """In place of `cupy.cuda.compiler._compile_module_with_cache`."""
    SOURCES.add(source)
    name = re.search(r"__global__ void (\w+)", source)[1]
    text = _for_one_thread(name, source)
    key = hashlib.sha256(f"{cupy.__version__}{_HEADER.read_text()}{text}".encode()).hexdigest()
    library = CACHE / f"{key[:24]}.so"
    if not library.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:  # other ranks compile the same
            made = Path(folder, library.name)
            command = ["g++", "-xc++", "-", *_OPTIONS, "-include", _HEADER, f"-I{INCLUDE}", "-o", made, "-lgcc"]
            subprocess.run(command, input=text.encode(), check=True)
            made.rename(library)
    KERNELS.append((name, ctypes.CDLL(library).run))
    module = cupy.cuda.function.Module()
    module.load(b"%d" % (len(KERNELS) - 1))
    return module


def _for_one_thread(name, source):
    """Element-wise kernels loop over any grid. Reductions have the size of their block in their text."""
    text = re.sub(r"#include .*", "", source)
    if "_sdata_raw" in text:
        text = re.sub(r"\b512\b", "1", text)
        text = text.replace("_block_stride) {\n  __shared__", "_unused) {\n  int _block_stride = 1; __shared__")
    elif "__shared__" in text:
        raise NotImplementedError(f"the kernel {name} needs several threads")
    entry = f"call({name}, parameters, moved);"
    return f'{text}\nextern "C" void run(void** parameters, long* moved) {{ {entry} }}'
