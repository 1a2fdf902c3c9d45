"""The gradients with which optimizers make their steps. They are read where they lie, so ranks exchange nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hpctrain.arrays.parts import take_part
from hpctrain.layout.parts import Parts
from hpctrain.torch_support.torch_part import plain


class Piece(NamedTuple):
    """What a rank updates of a parameter: these `elements` of its flat `parts` on the tensor axis."""

    values: Tensor
    parts: Parts = ()
    elements: slice = slice(None)

    def of(self, whole: Tensor) -> Tensor:
        return (take_part(whole, self.parts) if self.parts else whole).flatten()[self.elements]


Step = dict[str, Piece]
"""By the name of a parameter. One without a gradient has zeros."""


def _uncompiled(name: str) -> str:
    return name.replace("_orig_mod.", "")


def record_whole(model: nn.Module, optimizer: torch.optim.Optimizer, steps: list[Step]) -> None:
    """In one process: after the hooks of the habit, and once if a step calls that of its base class."""
    depth = 0

    def before(*_: Any) -> None:
        nonlocal depth
        depth += 1
        if depth == 1:
            gradients = {
                name: torch.zeros_like(p) if p.grad is None else p.grad for name, p in model.named_parameters()
            }
            steps.append(
                {_uncompiled(name): Piece(gradient.detach().to_dense().clone()) for name, gradient in gradients.items()}
            )

    def after(*_: Any) -> None:
        nonlocal depth
        depth -= 1

    hook, register = optimizer.register_step_pre_hook(before), optimizer.register_step_pre_hook

    def register_earlier(function: Any) -> Any:
        handle = register(function)
        hook.hooks_dict_ref().move_to_end(hook.id)
        return handle

    optimizer.register_step_pre_hook = register_earlier
    optimizer.register_step_post_hook(after)


def pieces_of(model: nn.Module, synchronizer: Any, number: int, means: Sequence[Tensor]) -> Step:
    """From the arguments of `TorchTrainable.before_step`. Of tied weights, only the first stage has the sum."""
    trainable, step = synchronizer.trainable, {}
    names = {p: _uncompiled(name) for name, p in model.named_parameters()}
    own = {p for group in trainable._optimizers[number].param_groups for p in group["params"]}
    with plain():
        for name, place in zip(trainable._names, trainable._places, strict=True):
            part, parameter = trainable._parts[place.bucket], place.parameter
            within = part.within(place)
            is_counted = parameter in own and parameter in names and name not in synchronizer.division.tied_elsewhere
            if is_counted and within.start < within.stop:
                values = means[place.bucket][within.start - part.start : within.stop - part.start].detach().clone()
                values = values if trainable._gradients.have([parameter])[0] else values.zero_()
                elements = slice(within.start - place.start, within.stop - place.start)
                step[names[parameter]] = Piece(values, synchronizer.plan.parts.get(name, ()), elements)
    return step


def differing(found: Sequence[Step], expected: Sequence[Step], rounding: float, *, by_norm: bool) -> Iterator[str]:
    """`rounding`: relative to the largest number of a whole gradient; `by_norm`: to the norm of all, for 16 bits."""
    if len(found) != len(expected):
        yield f"{len(found)} steps instead of {len(expected)}"
    for number, (step, wanted) in enumerate(zip(found, expected, strict=False)):
        total = nn.utils.get_total_norm([piece.values for piece in wanted.values()]).item()
        for name, piece in step.items():
            whole = wanted[name].values
            error = torch.where(piece.values.isfinite() | piece.of(whole).isfinite(), piece.values - piece.of(whole), 0)
            scale = total if by_norm else max(whole.nan_to_num(0, 0, 0).abs().max().item(), 1e-4)
            if not (off := error.norm() if by_norm else error.abs().max()) <= rounding * scale:
                yield f"the gradient of {name} in step {number}: off by {off:.2g}, of {scale:.2g}"
