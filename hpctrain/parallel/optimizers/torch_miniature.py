"""`Miniature`: steps of copies of an optimizer, on small made-up weights and gradients in host memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from hpctrain.parallel.adapters.torch_parameters import options_of
from hpctrain.parallel.optimizers.modes import has_modes
from hpctrain.parallel.optimizers.torch_outside_parameters import (
    OutsideParameters,
    OutsideView,
    modules_reached_from,
    reaches_any,
    unrelated_copy,
)

Selection = Callable[[int, torch.Tensor], torch.Tensor | None]
"""Returns what a rank has of a tensor that is shaped like the parameter with this number; None for nothing."""

# One for each step. Clipping acts only on large gradients, and rules such as RAdam's begin after some steps.
_GRADIENT_SCALES = (1e-6, 1e-3, 1, 1, 1, 1, 1, 1, 1, 1, 1e3, 1e6)
_NUM_ORTHOGONAL = 3  # of the first steps, in which most optimizers have hardly moved the weights
_LEAST_RATE = 0.01  # a warm-up begins at 0, where all optimizers do the same
_SIDE = 4
_LONG_SIDE = 160  # of the largest parameter: some optimizers factor or quantize only large matrices


class MiniatureSteps(NamedTuple):
    """The copy of the optimizer, and its weights by their numbers: at the start, and after each step."""

    optimizer: Optimizer
    history: list[dict[int, torch.Tensor]]


class Miniature:
    """Each parameter has a stand-in with as many dimensions. The optimizer itself is only read."""

    def __init__(
        self, optimizer: Optimizer, dtype: torch.dtype, *, keeps_state: bool, view: OutsideView = unrelated_copy
    ) -> None:
        """Make up the weights and the gradients.

        `keeps_state`: whether copies begin with a corner of its present state, or with none. `view`: what a step finds
        if it reads the model, and not its `param_groups`.
        """
        self._optimizer = optimizer
        self._view = view
        self.has_used_model = False  # whether a step has used a parameter that it found outside of its own attributes
        self._keeps_state = keeps_state
        self._parameters = [*options_of(optimizer)]
        # All copies draw from one copy of each generator, so that a repetition shows random updates.
        self._generators = {id(x): deepcopy(x) for x in vars(optimizer).values() if isinstance(x, torch.Generator)}
        generator = torch.Generator().manual_seed(0)
        largest = max(self._parameters, key=lambda parameter: parameter.numel(), default=None)
        self._weights: list[torch.Tensor] = []
        self._gradients: list[torch.Tensor] = []
        for parameter in self._parameters:
            shape = [min(side, _SIDE) for side in parameter.shape]
            if parameter is largest:
                shape[:2] = [min(side, _LONG_SIDE) for side in parameter.shape[:2]]
            values = torch.randn(len(_GRADIENT_SCALES) + 2, *shape, dtype=dtype, device="cpu", generator=generator)
            self._weights.append(values[0] / 10)
            gradients = values[1] + values[2:]  # estimates of a rate grow along a common direction
            gradients[:_NUM_ORTHOGONAL] = _nearly_orthogonal(gradients[:_NUM_ORTHOGONAL], values[0])
            self._gradients.append(gradients)

    def run(self, select: Selection, *, as_pieces: bool = False) -> MiniatureSteps:
        """Make the steps of one rank. `as_pieces`: its tensors are not the parameters that the optimizer knows."""
        stand_ins = [*map(_stand_in, self._parameters, self._weights)]
        held: dict[int, torch.Tensor] = {}
        for number, stand_in in enumerate(stand_ins):
            part = select(number, self._weights[number])
            if part is not None and as_pieces:
                held[number] = part.clone()
            elif part is not None:
                stand_in.data = part.clone()
                held[number] = stand_in
        twin = self._copy(stand_ins)
        updated = {stand_ins[number]: weights for number, weights in held.items()}
        for group in twin.param_groups:
            group["params"] = [updated[stand_in] for stand_in in group["params"] if stand_in in updated]
        if self._keeps_state:
            for number, weights in held.items():
                if self._parameters[number] in self._optimizer.state:
                    twin.state[weights] = self._state_of(number, select)
        if self._view is unrelated_copy and not reaches_any([twin], self._parameters):
            return MiniatureSteps(twin, self._steps(twin, held, select, reuses_gradients=as_pieces))
        with OutsideParameters(self._parameters, stand_ins, self._viewed, modules_reached_from(twin)):
            return MiniatureSteps(twin, self._steps(twin, held, select, reuses_gradients=as_pieces))

    def _viewed(self, parameter: torch.Tensor, stand_in: torch.Tensor) -> torch.Tensor:
        self.has_used_model = True
        return self._view(parameter, stand_in)

    def _steps(
        self, twin: Any, held: dict[int, torch.Tensor], select: Selection, *, reuses_gradients: bool
    ) -> list[dict[int, torch.Tensor]]:
        history = [_snapshot(held)]
        if has_modes(twin):
            twin.train()
        for step, scale in enumerate(_GRADIENT_SCALES):
            for number, weights in held.items():
                gradient = select(number, self._gradients[number][step])
                assert gradient is not None
                if reuses_gradients and weights.grad is not None:
                    weights.grad.copy_(gradient * scale)
                else:
                    weights.grad = gradient * scale
            twin.step()
            history.append(_snapshot(held))
        if has_modes(twin):
            twin.eval()
            history.append(_snapshot(held))
        return history

    def _copy(self, stand_ins: list[torch.Tensor]) -> Optimizer:
        """Unlike `deepcopy`, this keeps the attributes of a subclass. The copy has neither hooks nor a scheduler."""
        optimizer = self._optimizer
        twin = object.__new__(type(optimizer))
        blank = vars(Optimizer([torch.zeros(1)], {}))
        left_out = {*blank, "step", "train", "eval"} - {"defaults", "param_groups", "state"}
        memo: dict[int, Any] = dict(zip(map(id, self._parameters), stand_ins, strict=True))
        common_state = {key: value for key, value in optimizer.state.items() if not torch.is_tensor(key)}
        memo |= {id(optimizer): twin, id(optimizer.state): defaultdict(dict, deepcopy(common_state))}
        if self._view is not unrelated_copy:  # the view also holds for a model that is its attribute
            memo |= {id(value): value for value in vars(optimizer).values() if isinstance(value, torch.nn.Module)}
        attributes = {name: value for name, value in vars(optimizer).items() if name not in left_out}
        vars(twin).update(blank | deepcopy(attributes, memo | self._generators))
        for group in twin.param_groups:
            if isinstance(group.get("lr"), float | int | torch.Tensor):
                group["lr"] = max(float(group["lr"]), _LEAST_RATE)
            if group.get("capturable"):  # which needs a GPU
                group["capturable"] = False
        return twin

    def _state_of(self, number: int, select: Selection) -> Any:
        parameter = self._parameters[number]
        like = self._weights[number]
        present = self._optimizer.state[parameter]
        if not isinstance(present, Mapping):
            return deepcopy(present)
        state = {}
        for kind, value in present.items():
            if torch.is_tensor(value) and value.shape == parameter.shape and kind != "step":
                corner = value.detach()[tuple(map(slice, like.shape))]
                state[kind] = select(number, corner.to(like, copy=True))
            else:
                state[kind] = deepcopy(value)
        return state


def _nearly_orthogonal(gradients: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return gradients with little left of their part along each row of a matrix, as before a normalisation.

    Only such gradients make SGDP and AdamP project their update, which needs whole rows.
    """
    if weights.dim() < 2:
        return gradients
    rows = weights.flatten(1)
    along = (gradients.flatten(2) * rows).sum(2, keepdim=True) / rows.square().sum(1, keepdim=True)
    return gradients - 0.999 * (along * rows).view_as(gradients)


def _stand_in(parameter: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Return a parameter with these values, and with marks of the original such as `p.no_decay = True`."""
    stand_in = torch.nn.Parameter(values.clone())
    for name, mark in vars(parameter).items():
        if isinstance(mark, int | float | str | tuple | dict):
            setattr(stand_in, name, mark)
    return stand_in


def _snapshot(held: dict[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    return {number: weights.detach().clone() for number, weights in held.items()}
