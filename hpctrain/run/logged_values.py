"""The values that a script passes to `run.step` and `run.log`, as numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.errors import ModelError

_RECORDED = ("step", "epoch")  # in every line anyway
_RESERVED = ("seconds", "samples_per_second", "bytes_sent")


def as_scalars(caller: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Raises ModelError for a value that is not one number, or a name that metrics.jsonl uses for something else."""
    numbers = {}
    for name, value in values.items():
        if name in _RESERVED:
            raise ModelError(f"{caller} got {name}=..., which the run measures itself: use another name")
        try:
            if isinstance(value, str | bytes):
                raise TypeError
            numbers[name] = as_scalar(value)
        except (TypeError, ValueError, RuntimeError):
            shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
            raise ModelError(
                f"{caller} got a {type(value).__name__}{shape} as {name}: pass one number, such as run.mean(values)"
            ) from None
    return {name: number for name, number in numbers.items() if name not in _RECORDED}
