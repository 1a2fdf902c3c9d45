"""Changes the dtype of a module that may have complex weights, which `module.to(dtype)` would make real."""

from __future__ import annotations

import torch

_CASTS = {torch.float64: "double", torch.float32: "float", torch.bfloat16: "bfloat16", torch.float16: "half"}


def dtype_for(tensor: torch.Tensor, dtype: torch.dtype) -> torch.dtype:
    """The dtype of a tensor in a model of the real `dtype`. Complex numbers have no 16 bits, and integers stay."""
    if tensor.is_complex() and dtype.itemsize > 2:
        return dtype.to_complex()
    return dtype if tensor.is_floating_point() else tensor.dtype


def cast_module(module: torch.nn.Module, dtype: torch.dtype) -> torch.nn.Module:
    """Give its weights and buffers their `dtype_for`, in place."""
    getattr(module, _CASTS[dtype])()  # these methods leave complex tensors alone
    for tensor in (*module.parameters(), *module.buffers()):
        if tensor.is_complex():
            tensor.data = tensor.data.to(dtype_for(tensor, dtype))
    return module
