"""`parallel.split_block_inputs`: of the inputs that activation checkpointing keeps, each tensor rank keeps a part.

Activations between blocks are whole on every rank of the tensor axis. With recomputation they are nearly all that is
stored, so more ranks would save little. Here a rank keeps 1/N of their bytes, and gathers them before it recomputes.

Nothing says which inputs of a user's block are the same on all ranks. So the forward pass also gathers each input, and
keeps it whole unless every rank gets its own bytes back. A checksum would send less, but might miss a difference.

Hooks for saved tensors would turn off torch's check for changes in place.

Rajbhandari, Rasley, Ruwase and He, "ZeRO: memory optimizations toward training trillion parameter models", 2020,
arXiv:1910.02054, section 6.1.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from hpctrain.arrays.alignment import ALIGNMENT
from hpctrain.collectives.group import Group
from hpctrain.layout.blocks import block
from hpctrain.parallel.torch_activation_checkpointing import keep_whole
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import is_transformed


@dataclass(frozen=True, eq=False)
class _InputPart:
    """This rank's bytes of a tensor, and all else that is needed to restore it."""

    own_bytes: torch.Tensor
    dtype: torch.dtype
    shape: torch.Size
    strides: tuple[int, ...]
    attributes: Mapping[str, Any]  # such as the rows of the domain axis
    version: int


class SplitBlockInputs:
    """Replaces `torch.utils.checkpoint.checkpoint`. All ranks of `group` call it alike, and run its backward pass.

    Attributes:
        is_alone: whether this rank may now compute without the others. It then keeps whole inputs, as a copy does.
    """

    tensor_type: type[torch.Tensor] = torch.Tensor

    def __init__(self, group: Group) -> None:
        self.is_alone: Callable[[], bool] = lambda: False
        self._group = group
        self._parts: Any = WeakIdKeyDictionary()  # blocks may share an input

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (keep_whole,)

    def remove(self) -> None:
        """Keep whole inputs from now on."""
        self.is_alone = lambda: True

    def __call__(self, forward: Callable[..., Any], /, *args: Any) -> Any:
        """Return `forward(*args)`, whose activations the backward pass computes again."""
        if is_transformed() or self.is_alone():
            return keep_whole(forward, *args)
        with internals.DisableTorchFunction():
            parts = {key: part for key, x in enumerate(args) if self._may_split(x) and (part := self._part_of(x))}
        wholes = {part: args[key] for key, part in parts.items()}

        def compute(*kept: Any) -> Any:
            """The first call takes the inputs out of `wholes`, so that they can be freed."""
            with internals.DisableTorchFunction():
                given = dict(wholes) or {part: self._restore(part) for part in dict.fromkeys(parts.values())}
            wholes.clear()
            return forward(*(given[parts[key]] if key in parts else x for key, x in enumerate(kept)))

        return keep_whole(compute, *(parts[key].own_bytes if key in parts else x for key, x in enumerate(args)))

    def _may_split(self, x: Any) -> bool:
        """Whether it is a plain activation. Weights, masks and the inputs of a stage are kept elsewhere anyway."""
        return type(x) is self.tensor_type and not x.is_leaf and x.layout == torch.strided and not x.is_nested

    def _part_of(self, x: torch.Tensor) -> _InputPart | None:
        """This rank's part; None on all ranks if one of them could not restore its tensor from the parts."""
        known: _InputPart | None = self._parts.get(x)
        if known and known.version == x._version:
            return known
        memory = _bytes_of(x.detach())
        own = self._own(memory).clone()
        if not self._is_restored_everywhere(memory, own):
            return None
        attributes = dict(vars(x)) if type(x) is torch.Tensor else {}
        self._parts[x] = part = _InputPart(own, x.dtype, x.shape, x.stride(), attributes, x._version)
        return part

    def _restore(self, part: _InputPart) -> torch.Tensor:
        x = self._gather(part.own_bytes).view(part.dtype).requires_grad_().as_strided(part.shape, part.strides)
        vars(x).update(part.attributes)
        return x

    def _own(self, memory: torch.Tensor) -> torch.Tensor:
        return memory[block(len(memory), self._group.size, self._group.rank)]

    def _gather(self, own: torch.Tensor) -> torch.Tensor:
        memory: torch.Tensor = self._group.all_gather(own)
        return memory.clone() if memory.data_ptr() % ALIGNMENT else memory

    def _is_restored_everywhere(self, memory: torch.Tensor, own: torch.Tensor) -> bool:
        is_restored = torch.equal(self._group.all_gather(own), memory) and len(memory) > 0
        return self._group.all_equal(is_restored)[0] and is_restored


def _bytes_of(x: torch.Tensor) -> torch.Tensor:
    """A view of its memory. Empty for a slice of another tensor, and for lazily conjugated or negated values."""
    length = 1 + sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
    if not 0 < length <= x.numel() or x.storage_offset() or x.is_conj() or x.is_neg():
        return x.new_empty(0, dtype=torch.uint8)
    return x.as_strided((length,), (1,)).view(torch.uint8)
