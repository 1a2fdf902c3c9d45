"""The outputs of `torch.nn.TransformerEncoder` for padding, where ranks cannot take its fast path.

In evaluation torch leaves padding out of the layers, and returns zeros in its place. It does not for tensor subclasses
and in a `TorchFunctionMode`, so the outputs there would differ from those of one process.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


def encoders_among(layers: Iterable[torch.nn.Module]) -> list[torch.nn.Module]:
    """Those that may take the fast path."""
    return [layer for layer in layers if type(layer).forward is torch.nn.TransformerEncoder.forward]


def zero_padding(encoder: torch.nn.Module) -> RemovableHandle:
    """Make an encoder return what the fast path does, whenever one process would take that."""
    return encoder.register_forward_hook(_with_zeros, prepend=True, with_kwargs=True)


def _with_zeros(encoder: Any, args: Any, kwargs: Any, output: torch.Tensor) -> torch.Tensor | None:
    given = dict(zip(("src", "mask", "src_key_padding_mask"), args, strict=False)) | kwargs
    src, mask, first = given["src"], given.get("src_key_padding_mask"), encoder.layers[0]
    if first.training or mask is None or given.get("mask") is not None or src.dim() != 3 or src.is_nested:
        return None
    if not encoder.use_nested_tensor or not torch.backends.mha.get_fastpath_enabled() or torch.is_autocast_enabled():
        return None
    if torch.is_grad_enabled() and any(x.requires_grad for x in (src, *first.parameters())):
        return None
    if encoder.mask_check and torch.compiler.is_compiling():
        return None
    is_padding, length = mask != 0, src.shape[1]
    at_end = torch.arange(length, device=src.device) >= length - is_padding.sum(1, keepdim=True)
    if encoder.mask_check and not (is_padding == at_end).all():
        return None
    zeros = output.new_zeros(1, 1, output.shape[-1])
    return torch.where(at_end.unsqueeze(-1), zeros if encoder.norm is None else encoder.norm.forward(zeros), output)
