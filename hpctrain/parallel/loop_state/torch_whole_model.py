"""`WholeModel`: gathers and sets the tensors of a distributed torch module, and of its optimizers, as whole ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext
from copy import deepcopy
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch

from hpctrain.arrays.library import OnHost, library_of
from hpctrain.arrays.parts import take_part
from hpctrain.layout.parts import Parts, whole_shape
from hpctrain.parallel.adapters.torch_hidden_state import visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, options_of, persistent_tensors
from hpctrain.parallel.adapters.torch_state import TorchState
from hpctrain.parallel.state import GivenState, Segment, arrays_in_turn
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer

OptimizerState = dict[Any, Any]
"""Like `optimizer.state`: a dict for each parameter, and any values for other keys."""


class WholeModel:
    """All ranks of the model call each method, and create the object.

    Attributes:
        names: of its parameters and persistent buffers, the first of each.
        likes: for each of them a meta tensor, with the shape and dtype that it has in one process.
        optimizers: those that `distribute` got.
    """

    def __init__(self, model: torch.nn.Module, synchronizer: Synchronizer) -> None:
        self._model, self._synchronizer, self._world = model, synchronizer, synchronizer.plan.world
        self._state = cast(TorchState, synchronizer.trainable.state)
        self._is_first = synchronizer.plan.axes["data"].rank == 0  # of the replicas: it sends what they all have
        self._tensors = dict(persistent_tensors(model))
        self.names = {tensor: name for name, tensor in reversed(self._tensors.items())}
        self.optimizers = synchronizer.optimizers
        with synchronizer.state.settled(), plain():
            kinds = self._merged({s.name: (s.global_shape, s.values.dtype) for s in self._segments()})
        self.likes = {
            self._tensors[name.removeprefix("model/")]: torch.empty(shape, dtype=dtype, device="meta")
            for name, (shape, dtype) in kinds.items()
        }

    @property
    def has_plain_optimizers(self) -> bool:
        """Whether its optimizers have whole parameters and keep all of their state themselves, as in one process."""
        plan = self._synchronizer.plan
        if plan.axes["pipeline"].size * plan.axes["tensor"].size > 1 or plan.weight_sync.has_optimizer_state:
            return False
        return not any(map(self._state.has_own_memory, range(len(self.optimizers))))

    def _segments(self) -> Iterable[Segment]:
        return self._synchronizer.state.in_whole_model(self._state.tensors(with_untrained=self._is_first))

    def _merged(self, own: Mapping[Any, Any]) -> dict[Any, Any]:
        """The entries of all ranks, each from the first that has it."""
        merged: dict[Any, Any] = {}
        for entries in self._world.comm.gather_objects(own):
            merged |= {key: value for key, value in entries.items() if key not in merged}
        return merged

    def _gather(self, segments: Iterable[Segment], *, is_wanted: bool) -> dict[str, torch.Tensor]:
        """Nothing unless it `is_wanted` here; such a rank needs memory for one array at a time."""
        own, world = [*segments], self._world
        kinds = self._merged({x.name: (x.global_shape, x.values.dtype, OnHost(x.values).dtype) for x in own})
        is_broadcast = any(world.comm.gather_objects(is_wanted)[1:])
        arrays, gathered = arrays_in_turn(world.comm, own), {}
        for name in sorted(kinds):
            shape, dtype, sent_as = kinds[name]
            array = next(arrays)[1]
            if is_broadcast:
                array = np.empty(shape, sent_as) if world.rank else np.array(array, order="C")
                if array.size:
                    world.broadcast(array.reshape(-1).view(np.uint8))
            if is_wanted:
                gathered[name] = torch.from_numpy(array).to(dtype, copy=not is_broadcast)
        return {name: gathered[name] for name in kinds if is_wanted}

    def parts_of(self, tensor: torch.Tensor) -> Parts:
        """This rank's part of a parameter or buffer; empty if it is not divided."""
        return self._synchronizer.parts.get(self.names[tensor], ())

    def weights(
        self, wanted: Collection[torch.Tensor], *, rank0_only: bool = False
    ) -> dict[torch.Tensor, torch.Tensor]:
        """A whole copy of each of these parameters and buffers, in host memory."""
        tensors = {f"model/{name}": tensor for name, tensor in self._tensors.items() if tensor in wanted}
        with self._synchronizer.state.settled(), plain():
            segments = (segment for segment in self._segments() if segment.name in tensors)
            gathered = self._gather(segments, is_wanted=not (rank0_only and self._world.rank))
        return {tensors[name]: values for name, values in gathered.items()}

    def extra_states(self) -> dict[torch.nn.Module, Any]:
        """A copy of what `get_extra_state` returns for each module, on the first rank that computes it."""
        modules = {name: module for name, module in self._model.named_modules() if has_extra_state(module)}
        if not modules:
            return {}
        computed = {*self._state.model.modules()}
        own = {(name, module in computed): module.get_extra_state() for name, module in modules.items()}
        merged = self._merged(own if self._is_first else {})
        return {module: deepcopy(merged[name, (name, True) in merged]) for name, module in modules.items()}

    def optimizer_state(self, optimizer: torch.optim.Optimizer, *, is_wanted: bool = True) -> OptimizerState:
        """A whole copy of its state, in host memory, if it `is_wanted` here."""
        synchronizer = self._synchronizer
        with (
            nullcontext() if synchronizer.state.gathering else synchronizer.state.settled(),
            synchronizer.state.local(),
            plain(),
        ):
            segments = [*self._state.divided(self.optimizers.index(optimizer))]
            segments += synchronizer.plan.weight_sync.optimizer_state()
            others: dict[tuple[str, Any], Any] = {}  # by parameter and kind, None for no dict; or by "" and key
            others |= self._state.divided_python_state(self.optimizers.index(optimizer))
            own = {tensor: name for name, tensor in self._state.named_tensors()}
            for key, values in optimizer.state.items() if self._is_first else ():
                if not torch.is_tensor(key):
                    others["", key] = copied(values, "cpu")
                name = own.get(key, "")
                if name and not isinstance(values, Mapping):
                    others[name, None] = copied(values, "cpu")
                for kind, value in visible(values).items() if name else ():
                    if is_array(value) and isinstance(kind, str) and "/" not in kind:
                        segments.append(Segment(f"optimizer/{name}/{kind}", tuple(value.shape), 0, value))
                    elif not synchronizer.state.is_counted_elsewhere(name):
                        others[name, kind] = copied(value, "cpu")
            gathered = self._gather(synchronizer.state.in_whole_model(segments), is_wanted=is_wanted)
        found = {tuple(name.removeprefix("optimizer/").rsplit("/", 1)): value for name, value in gathered.items()}
        state: OptimizerState = defaultdict(dict)
        for (name, kind), value in (found | self._merged(others)).items():
            if not name:
                state[kind] = value
            elif kind is None:
                state[self._tensors[name]] = value
            else:
                state[self._tensors[name]][kind] = value
        in_order = {p: state.pop(p) for p in options_of(optimizer) if p in state}
        return in_order | state

    def load(
        self, weights: Mapping[torch.Tensor, torch.Tensor], states: Mapping[torch.optim.Optimizer, OptimizerState]
    ) -> None:
        """Keep this rank's part of these whole tensors, and of the whole states of optimizers."""
        synchronizer = self._synchronizer
        with synchronizer.state.loading(), synchronizer.state.local(), plain():
            own = {tensor: name for name, tensor in self._state.named_tensors()}
            self._state.assign({own[t]: self._part(own[t], values) for t, values in weights.items() if t in own})
            for tensor in filter(weights.__contains__, self.names):
                if getattr(tensor, "is_copy", False):  # a buffer of another stage, with which this one computes too
                    tensor.copy_(weights[tensor])
            for number, optimizer in enumerate(self.optimizers):
                if optimizer not in states:
                    continue
                state = {key: values for key, values in states[optimizer].items() if not torch.is_tensor(key)}
                for parameter in filter(own.__contains__, states[optimizer]):
                    values = states[optimizer][parameter]
                    if isinstance(values, Mapping):
                        values = {kind: self._part(own[parameter], value) for kind, value in values.items()}
                    state[parameter] = values
                has_servers = synchronizer.plan.weight_sync.has_optimizer_state
                if has_servers:  # they forget theirs, and take over the optimizer's in the next step
                    synchronizer.plan.weight_sync.load_optimizer_state(GivenState({}))
                place_state(optimizer, state, copy=has_servers or not self._state.has_own_memory(number))
                if not has_servers:
                    self._state.take_over(number)

    def _part(self, name: str, value: Any) -> Any:
        """This rank's part, if `value` has the shape of a divided parameter."""
        parts = self._synchronizer.parts.get(name)
        is_divided = parts and torch.is_tensor(value) and value.shape == whole_shape(parts)
        return take_part(value, parts) if parts and is_divided else value


def place_state(optimizer: torch.optim.Optimizer, state: OptimizerState, *, copy: bool = True) -> None:
    """Replace its state; with `copy` by copies on the devices that torch would choose."""
    optimizer.state.clear()
    add_state(optimizer, state, copy=copy)


def add_state(optimizer: torch.optim.Optimizer, state: OptimizerState, *, copy: bool = True) -> None:
    """Same as `place_state`, but other entries stay."""
    options = options_of(optimizer)
    for key, values in state.items():
        if key not in options:
            optimizer.state[key] = deepcopy(values)
            continue
        if not isinstance(values, Mapping):
            optimizer.state[key] = copied(values, key.device)
            continue
        counts_on_device = options[key].get("fused") or options[key].get("capturable")
        for kind, value in values.items():
            device = key.device if kind != "step" or counts_on_device else "cpu"
            optimizer.state[key][kind] = copied(value, device) if copy or kind in NUMBERS else value


def copied(value: Any, device: torch.device | str) -> Any:
    """A deep copy, with its tensors on this device."""
    if torch.is_tensor(value):
        return value.detach().to(device, copy=True)
    return each_tensor(deepcopy(value), lambda tensor: tensor.to(device))


def is_array(value: Any) -> bool:
    """Whether it is a tensor that can be sent as an array."""
    return torch.is_tensor(value) and not library_of(value).obstacle(value)


def has_extra_state(module: torch.nn.Module) -> bool:
    """Whether its `state_dict()` has more than tensors."""
    return type(module).get_extra_state is not torch.nn.Module.get_extra_state
