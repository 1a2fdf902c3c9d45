"""The state dicts of a torch module and its optimizers, as one process holds them.

torch's own methods write and read them, while whole tensors stand in for those of this rank. So the formats are
torch's, and hooks, overridden methods and conversions of older formats keep their effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.arrays.library import on_host
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_hidden_state import WholeOptimizerState
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, persistent_tensors
from hpctrain.parallel.loop_state.torch_whole_model import (
    OptimizerState,
    WholeModel,
    copied,
    has_extra_state,
    is_array,
    place_state,
)
from hpctrain.parallel.memory import why_not_sharded
from hpctrain.parallel.registry import is_synchronized
from hpctrain.parallel.state import checksum

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer

_MOST_CHARACTERS = 600  # of torch's message, which lists every name


class TorchStateDict:
    """Implements `StateDict`."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        distributed: Sequence[tuple[torch.nn.Module, Synchronizer]],
    ) -> None:
        """`distributed`: the models that have parameters in common with this one."""
        self._model, self._optimizers = model, optimizers
        self._tensors = {tensor: name for name, tensor in reversed([*persistent_tensors(model)])}
        self._wholes = [WholeModel(whole, synchronizer) for whole, synchronizer in distributed]
        self._owners = [self._owner_of(optimizer) for optimizer in optimizers]
        self._local = [
            tensor
            for tensor in self._tensors
            if not any(tensor in whole.names for whole in self._wholes) and not torch.nn.parameter.is_lazy(tensor)
        ]
        if name := next((self._tensors[tensor] for tensor in self._local if tensor.is_meta), ""):
            raise ModelError(f'"{name}" has no memory yet: after deferred_init, save and load after distribute()')
        self._weights: dict[torch.Tensor, torch.Tensor] = {}
        self._extra_states: dict[torch.nn.Module, Any] = {}
        self._of_optimizers: list[tuple[OptimizerState, list[dict[str, Any]]]] = []

    def _owner_of(self, optimizer: torch.optim.Optimizer) -> WholeModel | None:
        for whole in self._wholes:
            if optimizer in whole.optimizers:
                return whole
            if name := next((whole.names[p] for p in _parameters(optimizer) if p in whole.names), ""):
                raise ModelError(
                    f'this {type(optimizer).__name__} has "{name}", which is distributed, but it was not passed to '
                    "distribute(): pass all optimizers there, distribute(model, [first, second])"
                )
        if is_synchronized(optimizer):
            raise ModelError(f"this {type(optimizer).__name__} is of another model: pass the one that it trains")
        return None

    def gather(self) -> tuple[Any, list[Any]]:
        """Tied weights share their memory, as in torch."""
        weights = {tensor: tensor.detach().to("cpu", copy=True) for tensor in self._local}
        extra_states: dict[torch.nn.Module, Any] = {}
        for whole in self._wholes:
            weights |= whole.weights(self._tensors)
            extra_states |= whole.extra_states()
        with _standing_in(self._model, weights), ExitStack() as stack:
            for module in filter(has_extra_state, self._model.modules()):
                value = extra_states[module] if module in extra_states else deepcopy(module.get_extra_state())
                stack.enter_context(_with_method(module, "get_extra_state", partial(_same, value)))
            of_model = self._model.state_dict()
        return of_model, [*map(_gather_optimizer, self._optimizers, self._owners)]

    def prepare(self, of_model: Any, of_optimizers: list[Any]) -> Mapping[str, int]:
        """Loads into stand-ins."""
        likes = {tensor: torch.empty_like(tensor, device="meta") for tensor in self._local}
        for whole in self._wholes:
            likes |= whole.likes
        self._prepare_model(of_model, likes)
        for optimizer, state in zip(self._optimizers, of_optimizers, strict=True):
            self._of_optimizers.append(self._prepare_optimizer(optimizer, state, likes))
        if not self._wholes:
            return {}
        arrays = {f'"{self._tensors[tensor]}"': values for tensor, values in self._weights.items()}
        for number, (state, _) in enumerate(self._of_optimizers):
            for parameter in filter(self._tensors.__contains__, state):
                for kind, value in state[parameter].items():
                    arrays[f'{kind} of "{self._tensors[parameter]}" in optimizer {number}'] = value
        return {name: checksum(on_host(x)) for name, x in arrays.items() if is_array(x)}

    def _prepare_model(self, state: Any, likes: Mapping[torch.Tensor, torch.Tensor]) -> None:
        blanks = {tensor: torch.zeros_like(likes[tensor], device="cpu") for tensor in self._tensors if tensor in likes}
        with _standing_in(self._model, blanks) as current, ExitStack() as stack:
            for module in filter(has_extra_state, self._model.modules()):
                note = partial(self._extra_states.__setitem__, module)
                stack.enter_context(_with_method(module, "set_extra_state", note))
            with _refusing("model"):
                self._model.load_state_dict(state)
            # A hook may allow that some are missing. Changes through `.data` have no version.
            self._weights = {tensor: x.detach() for tensor, x in current().items() if x._version or x.any()}

    def _prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, state: Any, likes: Mapping[torch.Tensor, torch.Tensor]
    ) -> tuple[OptimizerState, list[dict[str, Any]]]:
        """Its whole state and its groups after torch has loaded `state`."""
        before, groups = optimizer.state, optimizer.param_groups
        blanks = {p: _blank(likes.get(p, p)) for p in _parameters(optimizer)}
        optimizer.state = WholeOptimizerState(dict)
        optimizer.param_groups = [{**group, "params": [blanks[p] for p in group["params"]]} for group in groups]
        try:
            with _refusing("optimizer"):
                optimizer.load_state_dict(state)
            originals: dict[Any, Any] = {blank: parameter for parameter, blank in blanks.items()}
            loaded = {originals.get(key, key): values for key, values in optimizer.state.items()}
            new_groups = [
                {**group, "params": [*map(originals.get, group["params"])]} for group in optimizer.param_groups
            ]
        finally:
            optimizer.state, optimizer.param_groups = before, groups
        problems = [
            f"it has no option {name}, which {type(optimizer).__name__} needs"
            for group, new_group in zip(groups, new_groups, strict=True)
            for name in optimizer.defaults
            if name in group and name not in new_group
        ]
        if not why_not_sharded(self._model, optimizer):
            problems += self._wrong_shapes(loaded, blanks)
        if problems:
            raise ModelError(_refusal("optimizer", problems[0]))
        return loaded, new_groups

    def _wrong_shapes(self, state: OptimizerState, blanks: Mapping[torch.Tensor, torch.Tensor]) -> Iterator[str]:
        """For an optimizer that updates each element independently; torch would only notice in the next step."""
        for parameter, blank in blanks.items():
            for kind, value in state.get(parameter, {}).items():
                if kind not in NUMBERS and torch.is_tensor(value) and value.shape != blank.shape:
                    name = self._tensors.get(parameter, "a parameter")
                    yield f'{kind} of "{name}" has the shape {tuple(value.shape)} instead of {tuple(blank.shape)}'

    @torch.no_grad()
    def load(self) -> None:
        """Writes into the existing parameters and buffers."""
        for tensor in filter(self._weights.__contains__, self._local):
            tensor.copy_(self._weights[tensor])
        for tensor, values in self._weights.items():  # every stage computes with the buffers that are in no block
            if type(tensor) is torch.Tensor and tensor.shape == values.shape:
                tensor.copy_(values)
        states = {}
        for optimizer, owner, (state, groups) in zip(self._optimizers, self._owners, self._of_optimizers, strict=True):
            for group, loaded in zip(optimizer.param_groups, groups, strict=True):
                group.clear()
                group.update(loaded)
            if owner:
                states[optimizer] = state
            else:
                place_state(optimizer, state)
        for whole in self._wholes:
            whole.load(self._weights, states)
        for module, value in self._extra_states.items():
            module.set_extra_state(deepcopy(value))


def _gather_optimizer(optimizer: torch.optim.Optimizer, owner: WholeModel | None) -> Any:
    before, groups = optimizer.state, optimizer.param_groups
    if owner:
        whole = owner.optimizer_state(optimizer)
    else:
        whole = {key: copied(values, "cpu") for key, values in before.items()}
    optimizer.state = WholeOptimizerState(dict, whole)
    optimizer.param_groups = [
        {name: value if name == "params" else deepcopy(value) for name, value in group.items()} for group in groups
    ]
    try:
        return optimizer.state_dict()
    finally:
        optimizer.state, optimizer.param_groups = before, groups


@contextmanager
def _standing_in(
    model: torch.nn.Module, others: Mapping[torch.Tensor, torch.Tensor]
) -> Iterator[Callable[[], dict[torch.Tensor, torch.Tensor]]]:
    """Context in which layers have other tensors. Its function returns the current one for each original."""
    places: list[tuple[dict[str, Any], str, torch.Tensor]] = [
        (slots, name, tensor)
        for module in model.modules()
        for slots in (module._parameters, module._buffers)
        for name, tensor in slots.items()
        if tensor is not None and tensor in others
    ]
    stand_ins = {
        tensor: torch.nn.Parameter(other, tensor.requires_grad) if isinstance(tensor, torch.nn.Parameter) else other
        for tensor, other in others.items()
    }
    for slots, name, tensor in places:
        slots[name] = stand_ins[tensor]
    try:
        yield lambda: {tensor: slots[name] for slots, name, tensor in places}
    finally:
        for slots, name, tensor in places:
            slots[name] = tensor


@contextmanager
def _with_method(module: torch.nn.Module, name: str, method: Callable[..., Any]) -> Iterator[None]:
    vars(module)[name] = method
    try:
        yield
    finally:
        del vars(module)[name]


@contextmanager
def _refusing(what: str) -> Iterator[None]:
    """Context in which torch reads a state, and raises all kinds of errors for a wrong one."""
    try:
        yield
    except (RuntimeError, ValueError, KeyError, TypeError, AttributeError) as error:
        reason = f"it has no {error}" if isinstance(error, KeyError) else " ".join(str(error).split()).rstrip(".")
        reason = reason[:_MOST_CHARACTERS] + " ..." * (len(reason) > _MOST_CHARACTERS)
        raise ModelError(_refusal(what, reason)) from None


def _refusal(what: str, reason: str) -> str:
    return (
        f"the state to load is of another {what}, or only the part of one rank: {reason}. Create the {what} as when it "
        "was saved, and save with hpctrain.state_dict(model, optimizer)"
    )


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _blank(like: torch.Tensor) -> torch.Tensor:
    """With its shape and dtype, but without memory."""
    return torch.zeros((), dtype=like.dtype).expand(like.shape)


def _same(value: Any) -> Any:
    return value
