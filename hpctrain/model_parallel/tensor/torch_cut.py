"""How a tensor is divided among the ranks of the tensor axis, and the differentiable ways to its whole value and back.

All ranks compute the same with the whole value, so each gets its whole gradient. These are the "gather" and "scatter"
of Megatron-LM.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch

from hpctrain.arrays.parts import among_zeros, take_part
from hpctrain.assembly.lockstep import require_in_step
from hpctrain.collectives.group import Group
from hpctrain.layout.parts import Part, Parts
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_operator import apply_operator

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


@dataclass(frozen=True)
class Cut:
    """Each rank of `group` has a `part` of one `dim`, which is counted from the end. Tensors are plain ones."""

    dim: int
    part: Part
    group: Group

    @classmethod
    def of(cls, parts: Parts, group: Group) -> Cut:
        """For a weight, of which one dim is divided."""
        (dim,) = (dim for dim in range(-len(parts), 0) if not parts[dim].is_whole)
        return cls(dim, parts[dim], group)

    def __deepcopy__(self, memo: object) -> Cut:
        """Itself: a copy of a model has the same ranks."""
        return self

    def whole_shape(self, own: torch.Size) -> torch.Size:
        """From the shape of a part."""
        shape = [*own]
        shape[self.dim] = self.part.length
        return torch.Size(shape)

    def gather(self, own: torch.Tensor, action: str) -> torch.Tensor:
        """A new whole tensor. All ranks, for the same `action`, which errors name."""
        return apply_operator(self._gathering(action), own)

    def take(self, whole: torch.Tensor, action: str) -> torch.Tensor:
        """A copy of this rank's part. Only its backward pass needs the other ranks."""
        return apply_operator(self._gathering(action).transposed, whole)

    def _gathering(self, action: str) -> Operator:
        return Operator(partial(self._gather, action), self._take, takes_stacks=True)

    def _gather(self, action: str, own: torch.Tensor) -> torch.Tensor:
        with self.group.calls.purpose(action):
            require_in_step(self.group, action)
            return gather_parts(own, self._parts(own), self.group)

    def _take(self, whole: torch.Tensor) -> torch.Tensor:
        return take_part(whole, self._parts(whole))  # type: ignore[no-any-return]

    def _parts(self, tensor: torch.Tensor) -> Parts:
        parts = [*map(Part.whole, tensor.shape)]
        parts[self.dim] = self.part
        return tuple(parts)


def gather_parts(own: torch.Tensor, parts: Parts, group: Group) -> torch.Tensor:
    """The whole tensor; its bits are summed as integers, so the result is exact. All ranks."""
    whole: torch.Tensor = among_zeros(own.detach(), parts)
    group.all_reduce(whole.view(_INTEGERS.get(own.itemsize, torch.int64)))
    return whole
