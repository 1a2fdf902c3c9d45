"""Refuses `other.data = p.data` if `p` holds only a part: `other` would be an ordinary tensor with that part, or none.

torch only asks one operator about it, which reaches neither `__torch_function__` nor `__torch_dispatch__`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_part import plain

_LABELS: dict[type, Callable[[Any], str]] = {}


def watch_assignments(kind: type[torch.Tensor], label: Callable[[Any], str]) -> None:
    """From now on only tensors of this class can get the memory of one. `label` names such a tensor in the message."""
    _LABELS[kind] = label
    patches.keep_for(kind)
    patches.check_assignments(_check)


def _check(target: torch.Tensor, values: torch.Tensor) -> Any:
    for kind, label in _LABELS.items():
        if isinstance(values, kind) and not isinstance(target, kind):
            raise ModelError(
                f"another tensor cannot share the memory of {label(values)}, of which each rank has a part: write "
                "`other.data = p.data.clone()`, or `other.data.copy_(p)`, on all ranks"
            )
    with plain():
        return internals.shallow_copy_check.decompose(target, values)
