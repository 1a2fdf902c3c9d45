"""`LazyTensor`: a tensor without memory, whose operations are carried out when its values are needed.

transformers renames, ties, splits and joins weights between its files and its models. With these it only says how.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import prod
from typing import Any

import torch

from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

Recent = dict[object, list[torch.Tensor]]
"""The results of the last operations that had several, such as the split of a weight into those of each expert."""

Sources = tuple[tuple[str, int], ...]
"""The names and sizes of stored tensors whose elements, one after the other, are those of a tensor in C order."""

_MOST_RECENT = 4
_KEEPING_ORDER = ("alias", "clone", "detach", "slice", "squeeze", "unsqueeze", "view", "_to_copy", "_unsafe_view")


class ChangedInPlace(BaseException):
    """A lazy tensor cannot be changed. It passes through code that catches every Exception."""


class LazyTensor(torch.Tensor):
    """It appears to be on the CPU."""

    _compute: Callable[[Recent], torch.Tensor]
    sources: Sources = ()  # empty if it is computed in any other way

    # As for a Parameter, torch skips this method and goes on to `__torch_dispatch__`.
    __torch_function__ = torch.nn.Parameter.__torch_function__

    @classmethod
    def of(cls, shape: Sequence[int], dtype: torch.dtype, read: Callable[[], torch.Tensor]) -> LazyTensor:
        """`read` returns its values."""
        return cls._like(torch.empty(shape, dtype=dtype, device="meta"), lambda _: read().to(dtype))

    @classmethod
    def _like(cls, meta: torch.Tensor, compute: Callable[[Recent], torch.Tensor]) -> LazyTensor:
        tensor: LazyTensor = internals.make_wrapper_subclass(
            cls, meta.shape, meta.stride(), dtype=meta.dtype, device=torch.device("cpu"), storage_size=0
        )
        tensor._compute = compute
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Called by torch for every operator that has such an argument."""
        kwargs = kwargs or {}
        if func._schema.is_mutable:
            raise ChangedInPlace

        def call(replace: Callable[[torch.Tensor], torch.Tensor]) -> Any:
            return func(*each_tensor(args, replace), **each_tensor(kwargs, replace))

        if not all("Tensor" in str(result.type) for result in func._schema.returns):  # such as equal()
            return call(values_of)

        def compute(number: int, recent: Recent) -> torch.Tensor:
            results = recent.pop(call, None) or [*tensors_in(call(partial(values_of, recent=recent)))]
            if len(results) > 1:
                recent[call] = results
                if len(recent) > _MOST_RECENT:
                    del recent[next(iter(recent))]
            return results[number]

        def on_meta(tensor: torch.Tensor) -> torch.Tensor:
            return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")

        options = each_tensor({name: value for name, value in kwargs.items() if name != "device"}, on_meta)
        shapes = func(*each_tensor(args, on_meta), **options)
        lazy = (cls._like(meta, partial(compute, number)) for number, meta in enumerate(tensors_in(shapes)))
        result = each_tensor(shapes, lambda _: next(lazy))
        if isinstance(result, LazyTensor) and result.dtype == torch.float32:
            operator = func.overloadpacket.__name__
            if operator in ("cat", "stack"):
                result.sources = _joined_sources(result.shape, *args, **kwargs)
            elif operator in _KEEPING_ORDER and result.numel() == args[0].numel():
                result.sources = args[0].sources
        return result


def _joined_sources(shape: Sequence[int], tensors: Sequence[torch.Tensor], dim: int = 0) -> Sources:
    """For each index of the dims before `dim`, the result has a block of each tensor, such as one expert's matrix."""
    num_blocks = prod(shape[:dim])
    joined: list[tuple[str, int]] = []
    for number in range(num_blocks):
        for tensor in tensors:
            sources = getattr(tensor, "sources", ())
            per_block = len(sources) // num_blocks
            block = sources[number * per_block : (number + 1) * per_block]
            if num_blocks * sum(size for _, size in block) != tensor.numel():
                return ()
            joined += block
    return tuple(joined)


def values_of(tensor: torch.Tensor, recent: Recent | None = None) -> torch.Tensor:
    """An ordinary tensor for a lazy one, or any other."""
    return tensor._compute({} if recent is None else recent) if isinstance(tensor, LazyTensor) else tensor.detach()
