"""The `loss_fn` of `forward_backward`, with the checks that it returns one number, which is a sum over samples."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from math import isfinite
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.tracing.torch_pytree import each_tensor, tensors_in

LossFunction = Callable[[Any, Any], torch.Tensor]
"""From outputs (n, ...) and targets (n, ...) to the sum of the loss over the n samples, a tensor with one number."""

_ROUNDING = 1e-4  # relative tolerance for a sum; a penalty on weights may be as small
_ROUNDING_16_BITS = 0.05  # the same for a loss computed in 16 bits
_KINDS = str, bool, partial, FunctionType, torch.nn.modules.loss._Loss  # of attributes that distinguish loss functions


class UserLoss:
    """The function of a `Loss` that calls the `loss_fn` of the current step.

    Attributes:
        mismatch: if this step has shown that it returns no sum, the loss of some samples, and of the same samples used
            twice; otherwise zeros.
    """

    def __init__(self) -> None:
        self.mismatch = 0.0, 0.0
        self._function: LossFunction | None = None
        self._must_check = False
        self._known_sums: set[Hashable] = set()  # functions that return sums, by their `_identity`

    @contextmanager
    def calling(self, function: LossFunction, *, checks: bool) -> Iterator[None]:
        """Context of a step. `checks`: whether this rank checks for a sum, with its first micro-batch."""
        self._function, self._must_check, self.mismatch = function, checks, (0.0, 0.0)
        try:
            yield
        finally:
            self._function = None  # it may hold large tensors

    def __call__(self, outputs: Any, targets: Any) -> tuple[torch.Tensor]:
        """Raises ModelError if the loss is not a single number."""
        if self._must_check:
            self._must_check = False
            self._check(outputs, targets)
        return (self._compute(outputs, targets),)

    def _compute(self, outputs: Any, targets: Any) -> torch.Tensor:
        assert self._function is not None
        loss = self._function(outputs, targets)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            kind = f"tensor of shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
            raise ModelError(
                f"loss_fn returned a {kind}, but must return a tensor with one number, the sum over samples"
            )
        return loss

    @torch.no_grad()
    def _check(self, outputs: Any, targets: Any) -> None:
        """Uses half of the samples, before the graph of the loss exists: so it needs no additional memory."""
        identity = _identity(self._function)
        if identity in self._known_sums:
            return
        num_samples = len(next(tensors_in(targets)))
        if not _is_cut_by_samples(outputs, num_samples):
            return
        half = (num_samples + 1) // 2
        some = each_tensor((outputs, targets), lambda tensor: tensor[:half] if tensor.dim() else tensor)
        once = float(self._compute(*some))
        again = [*range(half), *range(half)]  # an index, because ranks may have the logits of some classes only
        twice = float(self._compute(*each_tensor(some, lambda tensor: tensor[again] if tensor.dim() else tensor)))
        if not once or not isfinite(once + twice):  # no conclusion is possible: check again in the next step
            return
        is_rough = any(tensor.is_floating_point() and tensor.itemsize < 4 for tensor in tensors_in(some))
        if abs(twice - 2 * once) > (_ROUNDING_16_BITS if is_rough else _ROUNDING) * abs(once):
            self.mismatch = once, twice
        else:
            self._known_sums.add(identity)


def _is_cut_by_samples(outputs: Any, num_samples: int) -> bool:
    """Whether all outputs of a model are tensors (n, ...), or single numbers, such as its own loss."""
    shapes = [tensor.shape[:1] for tensor in tensors_in(outputs)]
    return bool(shapes) and all(shape in ((), (num_samples,)) for shape in shapes)


def _identity(function: Any) -> Hashable:
    """An identifier of a loss function that is the same if it is created again in each step. Keeps only its code alive.

    It consists of its code and of its constants: strings such as "sum", functions, and losses of torch, also inside
    objects.
    """
    found: list[Hashable] = []
    parts, seen = [function], set[int]()
    while parts:
        part = parts.pop()
        if isinstance(part, partial):
            parts += [part.func, *part.args, *part.keywords.values()]
        elif isinstance(part, FunctionType) and id(part) not in seen:  # recursive functions refer to themselves
            seen.add(id(part))
            found.append(part.__code__)
            filled = [cell.cell_contents for cell in part.__closure__ or () if cell != CellType()]
            parts += [*filled, *(part.__defaults__ or ())]
        elif isinstance(part, (str, bool)):
            found.append(part)
        elif isinstance(part, MethodType):
            parts += [part.__func__, part.__self__]
        else:
            found.append((type(part), getattr(part, "__qualname__", None)))
            kept = {} if isinstance(part, (type, ModuleType)) else getattr(part, "__dict__", {})
            parts += [held for held in (*kept.values(), *kept.get("_modules", {}).values()) if isinstance(held, _KINDS)]
    return tuple(found)
