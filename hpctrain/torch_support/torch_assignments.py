"""Refuses `other.data = p.data` if `p` holds only a part: `other` would be an ordinary tensor with that part, or none.

torch only asks one operator about it, which reaches neither `__torch_function__` nor `__torch_dispatch__`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_part import plain

_OPERATOR = "_has_compatible_shallow_copy_type"
_LABELS: dict[type, Callable[[Any], str]] = {}


def watch_assignments(kind: type[torch.Tensor], label: Callable[[Any], str]) -> None:
    """From now on only tensors of this class can get the memory of one. `label` names such a tensor in the message."""
    _LABELS[kind] = label
    _library()


@cache
def _library() -> torch.library.Library:
    """The operator is replaced as long as this exists."""
    library = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
    for key in ("AutogradCPU", "AutogradCUDA", "AutogradMeta"):
        library.impl(_OPERATOR, _check, key)  # type: ignore[no-untyped-call]
    return library


def _check(target: torch.Tensor, values: torch.Tensor) -> Any:
    for kind, label in _LABELS.items():
        if isinstance(values, kind) and not isinstance(target, kind):
            raise ModelError(
                f"another tensor cannot share the memory of {label(values)}, of which each rank has a part: write "
                "`other.data = p.data.clone()`, or `other.data.copy_(p)`, on all ranks"
            )
    with plain():
        return getattr(torch.ops.aten, _OPERATOR).default.decompose(target, values)
