"""Gives torch 2.8 and 2.9 the effect of `parameter.grad_dtype = None`: a gradient may have any dtype."""

from __future__ import annotations

from collections.abc import Iterable

import torch

_HAS_GRAD_DTYPE = hasattr(torch.Tensor, "grad_dtype")


def assign_gradients(pairs: Iterable[tuple[torch.Tensor, torch.Tensor | None]]) -> None:
    """Set the `grad` of each parameter, in `plain()`. A float32 weight of another stage may get a 16-bit gradient."""
    for parameter, gradient in pairs:
        if _HAS_GRAD_DTYPE or gradient is None or gradient.dtype == parameter.dtype:
            parameter.grad = gradient
        else:
            _assign_other_dtype(parameter, gradient)


def _assign_other_dtype(parameter: torch.Tensor, gradient: torch.Tensor) -> None:
    # These versions demand equal dtypes, but compare them only in the assignment.
    values = gradient.data
    gradient.data = values.new_zeros((), dtype=parameter.dtype).expand(values.shape)
    try:
        parameter.grad = gradient
    finally:
        gradient.data = values
