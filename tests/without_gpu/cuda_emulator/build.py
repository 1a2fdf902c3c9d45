"""Compiles the emulator for the installed torch, into a cache that all checkouts share. Run it to compile ahead."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import PathFinder
from pathlib import Path

HERE = Path(__file__).parent


def torch_folder() -> Path:
    """Found without importing torch."""
    spec = PathFinder.find_spec("torch")
    if spec is None or spec.origin is None:
        raise ImportError("the CUDA emulator needs a CPU build of torch")
    folder = Path(spec.origin).parent
    if any((folder / "lib" / name).exists() for name in ("libtorch_cuda.so", "libtorch_hip.so")):
        raise ImportError(f"the CUDA emulator needs a CPU build of torch, but {folder} is built for GPUs")
    return folder


def device_library() -> Path:
    """It has no path to torch's libraries, so those must be loaded first."""
    return _built(HERE / "device.cpp", sorted(HERE.glob("*.h")), ["-O1"])


def nccl_library() -> Path:
    """A Python module."""
    return _built(HERE / "nccl" / "backend.cpp", [], ["-O0", "-fvisibility=hidden", "-ltorch_python"])


def _built(source: Path, headers: list[Path], flags: list[str]) -> Path:
    torch = torch_folder()
    flags = ["-std=c++20", "-shared", "-fPIC", "-DNDEBUG", "-w", "-lc10", "-ltorch_cpu", *flags]
    key = hashlib.sha256(repr((flags, sysconfig.get_config_var("SOABI"))).encode())
    for path in (source, *headers, torch / "version.py"):
        key.update(path.read_bytes())
    cache = Path(os.environ.get("CUDA_EMULATOR_CACHE") or Path.home() / ".cache" / "hpctrain-cuda-emulator")
    library = cache / f"{source.stem}-{key.hexdigest()[:16]}.so"
    if library.exists():
        return library
    if shutil.which("g++") is None:
        raise ImportError("the CUDA emulator is compiled on first use: install g++")
    cache.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # one rank compiles, the others sleep
        if not library.exists():
            partial = library.with_suffix(".partial")
            includes = [torch / "include", torch / "include/torch/csrc/api/include", sysconfig.get_path("include")]
            folders = [f"-L{torch}/lib", *(f"-I{folder}" for folder in includes)]
            subprocess.run(["g++", source, "-o", partial, *folders, *flags], check=True)
            partial.rename(library)
    return library


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool:
        nccl = pool.submit(nccl_library)
        print(device_library(), nccl.result())
