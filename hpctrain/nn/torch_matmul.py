"""Matrix products by the faster of two libraries: torch's own, and the one installed with NumPy.

torch's wheels use Intel's MKL, NumPy's use OpenBLAS. On AMD EPYCs of the second and fourth generation MKL takes about
1.2 times as long, on one core, for the products of a transformer of width 384. The choice depends only on the processor
and the shapes and is never measured, so a resumed run gets the same bits.

Where `run.kernels=auto` gives all products to oneDNN, these are torch's ordinary ones. OpenBLAS still serves float64,
processors without AVX-512, and `run.kernels=torch`, with which earlier runs keep their bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpctrain.base.text import system_text
from hpctrain.torch_support import internals, kernels
from hpctrain.torch_support.torch_autograd import PROFILED_MATMUL, is_ordinary_backward, is_transformed
from hpctrain.torch_support.torch_lost_hooks import safe_to_save

_LARGE = 1 << 25  # number of multiplications above which the overhead of calling NumPy is small
_MANY_ROWS = 128 if torch.backends.cpu.get_cpu_capability() == "AVX512" else 0  # with fewer, MKL is faster there
_LONG_SUMS = 256  # number of terms above which a faster product is worth another pass over the result


def matmul(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """a @ b for two matrices of one dtype, in a backward pass."""
    if not _is_for_numpy(a, b.shape[1]) or not is_ordinary_backward(a):
        return a @ b
    result = a.new_empty(a.shape[0], b.shape[1])
    _by_numpy(a, b, result)
    return result


def add_matmul(total: torch.Tensor, a: torch.Tensor, b: torch.Tensor) -> None:
    """`total += a @ b`, in one pass over `total` if torch multiplies. Not recorded by autograd."""
    if a.shape[1] >= _LONG_SUMS and _is_for_numpy(a, b.shape[1]):
        total += matmul(a, b)
    else:
        total.addmm_(a, b)


def linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
    """`torch.nn.functional.linear` of (..., inputs), without autograd.

    Not a view: the next layer could not change that in place, as the result of an `autograd.Function`.
    """
    if not _is_for_numpy(x, len(weight)):
        return torch.nn.functional.linear(x, weight, bias).detach()
    result = x.new_empty(*x.shape[:-1], len(weight))
    _by_numpy(x.reshape(-1, x.shape[-1]), weight.T, result.view(-1, len(weight)))
    if bias is not None:
        result += bias
    return result


class Linear(torch.nn.Linear):
    """torch's fully connected layer, with these products."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From (..., inputs) to (..., outputs)."""
        if not _is_for_numpy(input, self.out_features) or is_transformed():
            return super().forward(input)
        return _Linear.apply(input, self.weight, self.bias)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.save_for_backward(x, safe_to_save(weight))
        return linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        return linear_backward(gradient, x, weight, ctx.needs_input_grad)


def linear_backward(
    gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, wanted: Sequence[bool]
) -> tuple[torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]:
    """The requested gradients of a linear layer: for the input, the weight and the bias."""
    rows = gradient.reshape(-1, gradient.shape[-1])
    return (
        matmul(rows, weight).view(x.shape) if wanted[0] else None,
        matmul(rows.T, x.reshape(-1, x.shape[-1])) if wanted[1] else None,
        rows.sum(0) if wanted[2] else None,
    )


def _is_for_numpy(x: torch.Tensor, columns: int) -> bool:
    """Whether NumPy multiplies `x` faster by a matrix with this number of columns."""
    if x.numel() * columns < _LARGE or x.device.type != "cpu" or x.dtype not in (torch.float32, torch.float64):
        return False
    if min(x.shape[:-1].numel(), x.shape[-1]) < _MANY_ROWS:
        return False
    return uses_openblas() and not torch.is_autocast_enabled("cpu")


def uses_openblas() -> bool:
    """Whether large products go to NumPy at present."""
    # With several threads, those of one library would spin while those of the other compute.
    return torch.get_num_threads() == 1 and not kernels.uses_onednn() and is_openblas_faster()


def _by_numpy(a: torch.Tensor, b: torch.Tensor, result: torch.Tensor) -> None:
    is_profiled = not torch.compiler.is_compiling() and internals.profiler_enabled()
    name = f"{PROFILED_MATMUL}{len(a)}x{len(b)}x{b.shape[1]}" if is_profiled else ""
    with torch.profiler.record_function(name) if is_profiled else nullcontext():
        np.matmul(_numbers(a), _numbers(b), out=result.numpy())


def _numbers(matrix: torch.Tensor) -> np.ndarray:
    """With a memory order that OpenBLAS supports; for others NumPy uses its own slow code."""
    matrix = matrix.detach()
    return (matrix if matrix.is_contiguous() or matrix.mT.is_contiguous() else matrix.contiguous()).numpy()


@cache
def is_openblas_faster(cpuinfo: Path = Path("/proc/cpuinfo")) -> bool:
    """Whether this is an AMD processor, torch uses MKL, and NumPy uses OpenBLAS."""
    is_amd = "AuthenticAMD" in system_text(cpuinfo)
    blas = np.show_config(mode="dicts")["Build Dependencies"]["blas"]["name"]
    has_mkl = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
    return is_amd and has_mkl and "openblas" in blas and torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")
