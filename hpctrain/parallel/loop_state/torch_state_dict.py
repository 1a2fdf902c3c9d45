"""The state dicts of a torch module and its optimizers, as one process holds them.

torch's own methods write and read them, while whole tensors stand in for those of this rank. So the formats are
torch's, and hooks, overridden methods and conversions of older formats keep their effect. An optimizer with its own
code for loading gets its real parameters instead, if this rank has all of them and all of its state.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.nn.modules.utils import consume_prefix_in_state_dict_if_present

from hpctrain.arrays.library import on_host
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_hidden_state import WholeOptimizerState, visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, persistent_tensors
from hpctrain.parallel.loop_state.torch_whole_model import (
    OptimizerState,
    WholeModel,
    copied,
    has_extra_state,
    is_array,
    place_state,
)
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.optimizers.replicas_only import with_wrapped
from hpctrain.parallel.optimizers.torch_custom_optimizer import (
    has_custom_state_dict,
    load_in_place,
    replacing,
    with_inner,
)
from hpctrain.parallel.registry import is_synchronized
from hpctrain.parallel.state import checksum
from hpctrain.torch_support.torch_eager import uncompiled
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer

_MOST_CHARACTERS = 600  # of torch's message, which lists every name


class _Loaded(NamedTuple):
    """What an optimizer has after loading: its whole state, its groups, and the other attributes that were set."""

    state: OptimizerState
    groups: list[dict[str, Any]]
    attributes: dict[str, Any]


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
        for optimizer in optimizers:
            self._check_known(optimizer)
        self._family = with_inner(optimizers)
        self._owners = {optimizer: whole for whole in self._wholes for optimizer in whole.optimizers}
        self._is_custom = any(map(has_custom_state_dict, self._family))
        self._loads_directly = self._is_custom and all(whole.has_plain_optimizers for whole in self._wholes)
        self._local = [
            tensor
            for tensor in self._tensors
            if not any(tensor in whole.names for whole in self._wholes) and not torch.nn.parameter.is_lazy(tensor)
        ]
        if name := next((self._tensors[tensor] for tensor in self._local if tensor.is_meta), ""):
            raise ModelError(f'"{name}" has no memory yet: after deferred_init, save and load after distribute()')
        self._weights: dict[torch.Tensor, torch.Tensor] = {}
        self._extra_states: dict[torch.nn.Module, Any] = {}
        self._saved: list[Any] = []
        self._loaded: dict[torch.optim.Optimizer, _Loaded] = {}

    def _check_known(self, optimizer: torch.optim.Optimizer) -> None:
        for whole in self._wholes:
            if optimizer in with_wrapped(whole.optimizers):
                return
            if name := next((whole.names[p] for p in _parameters(optimizer) if p in whole.names), ""):
                raise ModelError(
                    f'this {type(optimizer).__name__} has "{name}", which is distributed, but it was not passed to '
                    "distribute(): pass all optimizers there, distribute(model, [first, second]). If it is the "
                    "optimizer of an earlier model, let run.track() replace it: give the new one the same name"
                )
        if is_synchronized(optimizer):
            raise ModelError(f"this {type(optimizer).__name__} is of another model: pass the one that it trains")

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
        return of_model, self._gather_optimizers()

    def _gather_optimizers(self) -> list[Any]:
        states, gathered = {}, []
        for optimizer in self._family:
            if owner := self._owners.get(optimizer):
                whole = owner.optimizer_state(optimizer)
            else:
                whole = {key: copied(values, "cpu") for key, values in optimizer.state.items()}
            states[id(optimizer.state)] = WholeOptimizerState(dict, whole)
            gathered += [*tensors_in([*whole.values()])]
        with replacing(self._family, states):
            saved = [optimizer.state_dict() for optimizer in self._optimizers]
        return deepcopy(saved, {id(tensor): tensor for tensor in gathered})  # those are copies already

    def prepare(self, of_model: Any, of_optimizers: list[Any]) -> Mapping[str, int]:
        """Loads into stand-ins."""
        likes = {tensor: torch.empty_like(tensor, device="meta") for tensor in self._local}
        for whole in self._wholes:
            likes |= whole.likes
        self._prepare_model(of_model, likes)
        self._saved = of_optimizers
        self._prepare_optimizers(likes)
        if not self._wholes:
            return {}
        arrays = {f'"{self._tensors[tensor]}"': values for tensor, values in self._weights.items()}
        for number, (state, _, _) in enumerate(self._loaded.values()):
            for parameter in filter(self._tensors.__contains__, state):
                for kind, value in visible(state[parameter]).items():
                    arrays[f'{kind} of "{self._tensors[parameter]}" in optimizer {number}'] = value
        return {name: checksum(on_host(x)) for name, x in arrays.items() if is_array(x)}

    def _prepare_model(self, state: Any, likes: Mapping[torch.Tensor, torch.Tensor]) -> None:
        blanks = {tensor: torch.zeros_like(likes[tensor], device="cpu") for tensor in self._tensors if tensor in likes}
        with _standing_in(self._model, blanks) as current, ExitStack() as stack:
            for module in filter(has_extra_state, self._model.modules()):
                note = partial(self._extra_states.__setitem__, module)
                stack.enter_context(_with_method(module, "set_extra_state", note))
            with _refusing("model"):
                _load_model(self._model, state)
            # A hook may allow that some are missing. Changes through `.data` have no version.
            self._weights = {tensor: x.detach() for tensor, x in current().items() if x._version or x.any()}

    def _prepare_optimizers(self, likes: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Note what the optimizers have after loading, and leave them as they were."""
        blanks = {p: p for optimizer in self._family for p in _parameters(optimizer)}
        if not self._loads_directly:
            blanks = {p: _blank(likes.get(p, p)) for p in blanks}
        originals: dict[Any, Any] = {blank: parameter for parameter, blank in blanks.items()}
        with replacing(self._family, self._stand_ins(blanks)):
            before = [{**vars(optimizer)} for optimizer in self._family]
            with _refusing("optimizer"):
                self._load_optimizers()
            for optimizer, attributes in zip(self._family, before, strict=True):
                self._loaded[optimizer] = _Loaded(
                    {originals.get(key, key): values for key, values in optimizer.state.items()},
                    [{**group, "params": [*map(originals.get, group["params"])]} for group in optimizer.param_groups],
                    {name: value for name, value in vars(optimizer).items() if value is not attributes.get(name, ...)},
                )
        for optimizer, loaded in self._loaded.items():
            self._check_loaded(optimizer, loaded, blanks)

    def _stand_ins(self, blanks: Mapping[torch.Tensor, torch.Tensor]) -> dict[int, Any]:
        """Return one for the state and the groups of each optimizer, by the `id` of the original."""
        stand_ins: dict[int, Any] = {}
        for optimizer in self._family:
            state = stand_ins[id(optimizer.state)] = WholeOptimizerState(dict)
            if self._loads_directly:  # it may copy into the state that it has
                state.update({key: deepcopy(values) for key, values in optimizer.state.items()})
            for group in optimizer.param_groups:
                stand_ins.setdefault(id(group), {**group, "params": [blanks[p] for p in group["params"]]})
            stand_ins[id(optimizer.param_groups)] = [stand_ins[id(group)] for group in optimizer.param_groups]
        return stand_ins

    def _load_optimizers(self) -> None:
        for optimizer, saved in zip(self._optimizers, self._saved, strict=True):
            # Custom code may remove entries, or keep tensors and change them in later steps.
            load_in_place(optimizer, deepcopy(saved) if self._is_custom else saved)

    def _check_loaded(
        self, optimizer: torch.optim.Optimizer, loaded: _Loaded, blanks: Mapping[torch.Tensor, torch.Tensor]
    ) -> None:
        problems = [
            f"it has no option {name}, which {type(optimizer).__name__} needs"
            for group, new_group in zip(optimizer.param_groups, loaded.groups, strict=True)
            for name in optimizer.defaults
            if name in group and name not in new_group
        ]
        if is_standard(optimizer):
            problems += self._wrong_shapes(loaded.state, blanks)
        if problems:
            raise ModelError(_refusal("optimizer", problems[0]))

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
        states = {} if self._loads_directly else self._set_optimizers()
        for whole in self._wholes:
            whole.load(self._weights, states)
        for module, value in self._extra_states.items():
            module.set_extra_state(deepcopy(value))
        if self._loads_directly:  # last, because it may read the weights
            self._loaded.clear()
            self._load_optimizers()

    def _set_optimizers(self) -> dict[torch.optim.Optimizer, OptimizerState]:
        """Give them what `prepare` has noted. Returns the states of distributed ones, of which ranks keep parts."""
        states = {}
        for optimizer, (state, groups, attributes) in self._loaded.items():
            vars(optimizer).update(attributes)
            for group, loaded in zip(optimizer.param_groups, groups, strict=True):
                group.clear()
                group.update(loaded)
            if not state and optimizer not in self._optimizers:  # its wrapper does not save it
                continue
            if optimizer in self._owners:
                states[optimizer] = state
            else:
                place_state(optimizer, state)
        return states


def _load_model(model: torch.nn.Module, state: Any) -> None:
    """The wrapper of `torch.compile` prefixes all keys. A state fits whether or not it was saved from one."""
    if not any(str(key).startswith("_orig_mod.") for key in state):
        model = uncompiled(model)
    elif uncompiled(model) is model:
        given, state = state, OrderedDict(state)
        state._metadata = OrderedDict(getattr(given, "_metadata", {}))
        consume_prefix_in_state_dict_if_present(state, "_orig_mod.")
    model.load_state_dict(state)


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
