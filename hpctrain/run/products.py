"""The library that multiplies a run's matrices, in the words of the header."""

from __future__ import annotations

import re

import numpy  # noqa: F401  # threadpoolctl sees only libraries that are loaded

from hpctrain.torch_support import kernels

_NAMES = {"mkl": "MKL", "open": "OpenBLAS", "openblas": "OpenBLAS", "blis": "BLIS", "flexiblas": "FlexiBLAS"}


def describe_products(engine: str, *, on_gpu: bool) -> str:
    """`engine`: "torch", "numpy" or "cupy"."""
    if engine == "cupy":
        return "cuBLAS"
    if engine == "numpy":
        return _of_numpy()
    import torch

    if on_gpu:
        return "hipBLAS" if torch.version.hip else "cuBLAS"
    if torch.backends.mkl.is_available():  # type: ignore[no-untyped-call]
        return "oneDNN for large float32 matrices, else MKL" if kernels.uses_onednn() else "MKL"
    built_with = re.search(r"BLAS_INFO=(\w+)", torch.__config__.show())
    return _NAMES.get(built_with[1], built_with[1]) if built_with else "torch's own code"


def _of_numpy() -> str:
    """With the processor that its kernels are for, since OPENBLAS_CORETYPE may name an older one."""
    from threadpoolctl import threadpool_info  # type: ignore[import-untyped]

    for library in threadpool_info():
        if library["user_api"] == "blas":
            name = _NAMES.get(library["internal_api"], library["internal_api"])
            processor = library.get("architecture")
            return f"{name}, with kernels for {processor}" if processor else str(name)
    return "NumPy"
