"""TF32, in which the tensor cores of a GPU multiply float32 matrices with 10 bits of mantissa instead of 23."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

_AMPERE = 8  # the first compute capability with TF32 and bfloat16


@contextmanager
def using_tf32(is_on: bool) -> Iterator[None]:
    """Context in which matrix products and cuDNN use TF32, or do not."""
    import torch

    backends: list[Any] = [torch.backends.cuda.matmul, torch.backends.cudnn]
    with ExitStack() as undo:
        with suppress(RuntimeError):  # if a program has set `fp32_precision`
            if torch.get_float32_matmul_precision() == "medium":  # `allow_tf32` would restore "high"
                undo.callback(torch.set_float32_matmul_precision, "medium")
        for backend in backends:
            if _uses_tf32(backend) != is_on:
                undo.callback(setattr, backend, "allow_tf32", not is_on)
                backend.allow_tf32 = is_on
        yield


def leaves_tensor_cores_idle(modules: Iterable[Any]) -> bool:
    """Whether all weights of these modules are float32, on a GPU that has TF32 but does not multiply in it."""
    weights = [weight for module in modules for _, weight in module.named_parameters()]
    on_gpu = [weight for weight in weights if getattr(weight, "is_cuda", False)]
    if not on_gpu:
        return False
    import torch

    if _uses_tf32(torch.backends.cuda.matmul) or any(weight.dtype != torch.float32 for weight in on_gpu):
        return False
    properties = torch.cuda.get_device_properties(on_gpu[0].device)
    if torch.version.hip:
        return bool(properties.gcnArchName.startswith(("gfx94", "gfx95")))  # MI300 and MI350
    return bool(properties.major >= _AMPERE)


def _uses_tf32(backend: Any) -> bool:
    """Reading `allow_tf32` raises an error if a program has set `fp32_precision`, which torch 2.8 does not have."""
    precision = getattr(getattr(backend, "conv", backend), "fp32_precision", None)
    return bool(backend.allow_tf32 if precision is None else precision == "tf32")
