"""Control runs: torch without dropout, noise, batch statistics and autocast.

These make N ranks differ from one for good reasons, and would hide a wrong loss. Without them the runs must agree.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any
from unittest.mock import patch

import torch
from torch.nn import functional

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.parallel.adapters import torch_sync_batch_norm

_DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
_Function = Callable[..., Any]


class ControlPatches:
    """Replaces functions of torch until `close`. Each replacement gets the original as its first argument.

    Attributes:
        turned_off: what the program has used of them, in words for the user.
    """

    def __init__(self, is_training: Callable[[], bool]) -> None:
        """`is_training`: returns False while random numbers are those of data and initial weights, which stay."""
        self.turned_off: set[str] = set()
        self._is_training = is_training
        self._patches = ExitStack()
        for name in _DROPOUTS:
            self._replace(functional, name, self._dropout)
        for name in ("rand", "randn", "rand_like", "randn_like"):
            self._replace(torch, name, self._noise)
        self._replace(torch, "randint", self._integers)
        self._replace(functional, "scaled_dot_product_attention", self._attention)
        self._replace(functional, "batch_norm", self._batch_norm)
        self._replace(torch_sync_batch_norm, "with_all_samples", lambda *_: None)  # it then calls that function
        self._replace(torch.autocast, "__init__", self._autocast)

    def close(self) -> None:
        """Put the original functions back."""
        self._patches.close()

    def _replace(self, owner: Any, name: str, replacement: _Function) -> None:
        original = getattr(owner, name)

        @wraps(original)
        def call(*arguments: Any, **options: Any) -> Any:
            return replacement(original, *arguments, **options)

        self._patches.enter_context(patch.object(owner, name, call))

    def _dropout(self, _: _Function, input: Any, p: float = 0.5, training: bool = True, inplace: bool = False) -> Any:
        if p and training:
            self.turned_off.add("dropout")
        return input

    def _attention(self, original: _Function, *arguments: Any, dropout_p: float = 0.0, **options: Any) -> Any:
        if len(arguments) > 4:
            dropout_p = arguments[4]
            arguments = (*arguments[:4], 0.0, *arguments[5:])
        if dropout_p:
            self.turned_off.add("dropout")
        return original(*arguments, **options)

    def _noise(self, original: _Function, *arguments: Any, **options: Any) -> Any:
        if not self._is_training():
            return original(*arguments, **options)
        return self._constant(0.4, original, arguments, options)

    def _integers(self, original: _Function, *arguments: Any, **options: Any) -> Any:
        bounds = [bound for bound in (*arguments, options.get("high")) if isinstance(bound, int)]
        if not (bounds and self._is_training()):
            return original(*arguments, **options)
        return self._constant(bounds[-1] - 1, original, arguments, options)

    def _constant(self, value: float, original: _Function, arguments: Any, options: dict[str, Any]) -> Any:
        """No generator moves, so one that does shows random numbers of other functions."""
        self.turned_off.add("random numbers")
        options.pop("generator", None)
        with generators_kept():
            tensor = original(*arguments, **options)
        tensor.detach().fill_(value)
        return tensor

    def _batch_norm(
        self, original: _Function, input: Any, running_mean: Any, running_var: Any, *arguments: Any, **options: Any
    ) -> Any:
        options.update(zip(("weight", "bias", "training", "momentum", "eps"), arguments, strict=False))
        if options.pop("training", False):
            self.turned_off.add("BatchNorm")
        if running_mean is None:
            running_mean = input.new_zeros(input.shape[1])
            running_var = input.new_ones(input.shape[1])
        return original(input, running_mean, running_var, **options)

    def _autocast(self, original: _Function, context: Any, *arguments: Any, **options: Any) -> None:
        options.update(zip(("device_type", "dtype", "enabled", "cache_enabled"), arguments, strict=False))
        if options.pop("enabled", True):
            self.turned_off.add("autocast to 16 bits")
        original(context, enabled=False, **options)
