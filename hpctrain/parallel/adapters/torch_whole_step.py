"""Lets a torch optimizer update all weights of a model on this rank.

If the model uses 16 bits, it updates float32 master weights of the same shapes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_hidden_state import WholeOptimizerState, visible
from hpctrain.parallel.adapters.torch_parameters import (
    NUMBERS,
    Name,
    OwnedPart,
    ParameterPlace,
    options_of,
    read_into,
    take_over_changes,
)
from hpctrain.parallel.state import StateSource

StateSlice = tuple[Name, tuple[int, ...], int, torch.Tensor]
"""A part of an array of optimizer state: its name, the shape of the whole, the first element, and the elements."""


class WholeStep:
    """Implements `OptimizerStep` for complete parameters."""

    is_repeated = False  # the loop may replace any tensor of the state

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        places: Sequence[ParameterPlace],
        parts: Sequence[OwnedPart] = (),
        weights: Sequence[torch.Tensor] = (),
    ) -> None:
        """`parts` and `weights` as in `PieceStep`; without them the optimizer updates the parameters themselves."""
        self._optimizer = optimizer
        self._places = places
        self._copies = [(part.weights, its) for part, its in zip(parts, weights, strict=True) if part.is_apart]
        self._masters: dict[torch.Tensor, torch.Tensor] = {
            place.parameter: place.view(parts[place.bucket].weights)
            for place in places
            if parts and parts[place.bucket].is_apart
        }
        self._in_buckets = {master: master.detach() for master in self._masters.values()}

    def is_foreign(self) -> bool:
        """False: the optimizer's own state is used, so changes cannot be missed."""
        return False

    def begin(self, gradients: Sequence[torch.Tensor], state_changed: bool) -> None:
        """Give the master weights to the optimizer, including changes that the loop made to copies."""
        for place in self._places if self._masters else ():
            if (master := self._masters.get(place.parameter)) is not None and place.parameter.grad is not None:
                master.grad = place.view(gradients[place.bucket])
        self.begin_without_gradients()

    def begin_without_gradients(self) -> None:
        """Same as `begin`, but master weights get no gradients."""
        for own, shown in self._copies:
            take_over_changes(own, shown)
        self._swap(self._masters)

    def take_assigned(self) -> None:
        """For master weights; `ParameterViews` does the same for the parameters of the model."""
        for master, in_bucket in self._in_buckets.items():
            if master.data_ptr() != in_bucket.data_ptr():
                master.data = in_bucket.copy_(master.detach())

    @torch.no_grad()
    def end(self, raised: bool) -> None:
        """Give the parameters back to the optimizer, and update the copies."""
        self._swap({master: parameter for parameter, master in self._masters.items()})
        for own, shown in self._copies:
            shown.copy_(own)
        for master in self._masters.values():
            master.grad = None

    def _swap(self, others: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Replace the parameters that the optimizer updates by these."""
        for group in self._optimizer.param_groups if others else ():
            group["params"] = [others.get(its, its) for its in group["params"]]
        for its, other in others.items():
            if its in self._optimizer.state:
                self._optimizer.state[other] = self._optimizer.state.pop(its)

    def state(self) -> Iterator[StateSlice]:
        """The complete state of the optimizer."""
        return shown_by(self._optimizer, self._places)

    def load(self, source: StateSource, found: Mapping[Name, str]) -> None:
        """Same as load_state_dict()."""
        options = options_of(self._optimizer)
        for (index, kind), name in found.items():
            place = self._places[index]
            if (parameter := place.parameter) in options:
                like = like_state(source, name, self._masters.get(parameter, parameter), options[parameter])
                value = like.new_empty(source.arrays[name].shape)
                if place.order and value.shape == place.shape:  # fused kernels need the strides of the parameter
                    value = torch.empty_like(place.shaped(value.view(-1)))
                read_into(value, partial(source.read, name, None))
                self._optimizer.state[parameter][kind] = value


def load_in_full(optimizer: torch.optim.Optimizer) -> list[RemovableHandle]:
    """Make load_state_dict() keep float32, which torch would round to the 16 bits of the parameters."""
    loaded: list[dict[str, Any]] = []

    def before(_: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
        loaded[:] = [state_dict]

    def after(_: torch.optim.Optimizer) -> None:
        state_dict = loaded.pop()
        numbers = chain.from_iterable(group["params"] for group in state_dict["param_groups"])
        parameters = chain.from_iterable(group["params"] for group in optimizer.param_groups)
        for number, parameter in zip(numbers, parameters, strict=True):
            kept = (
                visible(state_dict["state"].get(number, {}))
                if parameter.dtype in (torch.float16, torch.bfloat16)
                else {}
            )
            for kind, value in kept.items():
                if isinstance(value, torch.Tensor) and value.is_floating_point() and kind not in NUMBERS:
                    optimizer.state[parameter][kind] = value.to(parameter.device, torch.float32)

    return [
        optimizer.register_load_state_dict_pre_hook(before),
        optimizer.register_load_state_dict_post_hook(after),
    ]


def refuse_state(optimizer: torch.optim.Optimizer) -> list[RemovableHandle]:
    """Make state_dict() and load_state_dict() raise ModelError, because other optimizers have the state."""

    def refuse(*_: object) -> None:
        if isinstance(optimizer.state, WholeOptimizerState):
            return
        raise ModelError(
            "the servers have the state of this optimizer: state_dict() would be empty, and load_state_dict() would "
            "change nothing. Call hpctrain.state_dict(model, optimizer) and hpctrain.load_state_dict(model, optimizer, "
            "state) on all ranks"
        )

    return [optimizer.register_state_dict_pre_hook(refuse), optimizer.register_load_state_dict_pre_hook(refuse)]


def shown_by(optimizer: torch.optim.Optimizer, places: Sequence[ParameterPlace]) -> Iterator[StateSlice]:
    """The tensors in its state."""
    for index, place in enumerate(places):
        for kind, value in visible(optimizer.state.get(place.parameter, {})).items():
            if isinstance(value, torch.Tensor):
                yield (index, kind), tuple(value.shape), 0, value


def like_state(source: StateSource, name: str, weights: torch.Tensor, options: Mapping[str, object]) -> torch.Tensor:
    """An empty tensor with the dtype and device that an optimizer uses for this kind of state, for such weights.

    Moments are like the weights; a step count is on the CPU, except with fused kernels.
    """
    kind = name.rpartition("/")[2]
    if kind not in NUMBERS:
        return weights.new_empty(0)
    is_apart = kind == "step" and not (options.get("fused") or options.get("capturable"))
    dtype = getattr(torch, source.arrays[name].dtype)
    return torch.empty(0, dtype=dtype, device="cpu" if is_apart else weights.device)
