"""Makes the optimizer of a module that is cut into stages, or has divided layers, look whole to the user's loop.

                      in `optimizer.step()`    in the loop
    param_groups      those of this stage      all parameters, numbered as in one process
    state             this rank's tensors      `SplitTensor` if divided; `OfOtherStage` for other stages

A stage saves only its own state, so that no rank needs memory for all. Loading takes such a part, or the whole.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import chain
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts, whole_shape
from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage, give_away
from hpctrain.model_parallel.tensor.torch_cut import Cut
from hpctrain.model_parallel.tensor.torch_split_tensor import SplitTensor, own_part
from hpctrain.parallel.adapters.torch_hidden_state import HiddenState, WholeOptimizerState, visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.loop_state.torch_loaded_parts import SAVE_WHOLE, refuse_same_parts
from hpctrain.parallel.plan import Plan


class LoopOptimizer:
    """Until `close`."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        groups: Sequence[list[torch.Tensor]],
        names: Mapping[torch.Tensor, str],
        parts: Mapping[str, Parts],
        plan: Plan,
    ) -> None:
        """`groups`: the parameters that it had before `distribute`. `names`, `parts`: of all in the model."""
        self._optimizer, self._names, self._plan = optimizer, names, plan
        self._others = {parameter for parameter in names if isinstance(parameter, OfOtherStage)}
        self._other_ids = {*map(id, self._others)}  # hashing a tensor is a call of Python
        split = {
            parameter: parts[name]
            for parameter, name in names.items()
            if parameter not in self._others and not all(part.is_whole for part in parts.get(name, ()))
        }
        self._cuts = {parameter: Cut.of(own, plan.axes["tensor"]) for parameter, own in split.items()}
        self._shapes = {parameter: whole_shape(own) for parameter, own in split.items()}
        self._outside, self._marked = [*groups], list[torch.Tensor]()
        self._hooks = [
            optimizer.register_state_dict_post_hook(self._after_state_dict),
            optimizer.register_load_state_dict_pre_hook(self._before_load, prepend=True),
            optimizer.register_load_state_dict_post_hook(self._after_load),
        ]
        self.end_step()

    def begin_step(self) -> None:
        """Leave only what this rank has, in plain tensors."""
        groups, state = self._optimizer.param_groups, self._optimizer.state
        self._outside = [group["params"] for group in groups]
        for group in groups if self._others else ():
            group["params"] = [parameter for parameter in group["params"] if id(parameter) not in self._other_ids]
        self.hide()
        for parameter, shape in self._shapes.items():
            values = visible(state.get(parameter, {}))
            for kind, value in values.items():
                if torch.is_tensor(value) and value.shape == shape:  # the loop has set it
                    values[kind] = own_part(value, self._cuts[parameter], self._label(parameter, kind))

    def end_step(self) -> None:
        """Undo `begin_step`."""
        for group, parameters in zip(self._optimizer.param_groups, self._outside, strict=True):
            group["params"] = parameters
        self.show()

    def hide(self) -> None:
        """Make the divided state plain tensors with this rank's parts."""
        while self._marked:
            SplitTensor.unmark(self._marked.pop(), "_cut", "_label")

    def show(self) -> None:
        """Make the state look whole."""
        state = self._optimizer.state
        for parameter, cut in self._cuts.items():
            for kind, value in visible(state.get(parameter, {})).items():
                if self._is_part(parameter, value):
                    SplitTensor.mark(value, _cut=cut, _label=self._label(parameter, kind))
                    self._marked.append(value)
        if state and self._others and self._others.isdisjoint(state):
            like = next((values for key, values in state.items() if torch.is_tensor(key)), None)
            if not isinstance(like, Mapping):  # such as only a count of the steps
                return
            for parameter in self._parameters():
                if parameter in self._others and parameter.requires_grad:
                    state[parameter] = self._of_other_stage(parameter, like)

    def _of_other_stage(self, parameter: torch.Tensor, like: Mapping[str, Any]) -> dict[str, Any]:
        """With the kinds of state that this stage has."""
        if isinstance(like, HiddenState):
            return HiddenState()
        values = {kind: torch.zeros((), dtype=parameter.dtype, device=parameter.device) for kind in like}
        for kind, value in values.items():
            if kind not in NUMBERS:
                value.data = value.expand(parameter.shape)
            give_away(value, f"{kind} of {self._names[parameter]}")
        return values

    def _is_part(self, parameter: torch.Tensor, value: Any) -> bool:
        """Whether it is a plain tensor with the shape of this rank's part of a divided parameter."""
        if (
            type(value) is not torch.Tensor
            or parameter not in self._cuts
            or value.dim() != len(self._shapes[parameter])
        ):
            return False
        cut = self._cuts[parameter]
        return value.shape[cut.dim] == cut.part.size and cut.whole_shape(value.shape) == self._shapes[parameter]

    def _label(self, parameter: torch.Tensor, kind: str) -> str:
        return f'{kind} of "{self._names[parameter]}"'

    def _parameters(self) -> list[torch.Tensor]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def _after_state_dict(self, optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> dict[str, Any] | None:
        if isinstance(optimizer.state, WholeOptimizerState):
            return None
        parameters = self._parameters()
        for number, parameter in enumerate(parameters):
            for kind, value in visible(saved["state"].get(number, {})).items():
                if self._is_part(parameter, value):  # gathered from shards
                    SplitTensor.mark(value, _cut=self._cuts[parameter], _label=self._label(parameter, kind))
        others = {number for number, parameter in enumerate(parameters) if parameter in self._others}
        return _StageStateDict(saved, others) if others else None

    def _before_load(self, optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> dict[str, Any] | None:
        """Reduces it to this rank's part. All ranks."""
        if isinstance(optimizer.state, WholeOptimizerState):
            return None
        of_stage, parts = list[torch.Tensor](), list[torch.Tensor]()
        own = raise_together(self._plan.world, lambda: self._own(saved, of_stage, parts))
        refuse_same_parts(self._plan, "optimizer.load_state_dict()", of_stage, parts)
        self.hide()
        return own

    def _own(self, saved: dict[str, Any], of_stage: list[torch.Tensor], parts: list[torch.Tensor]) -> dict[str, Any]:
        """Adds to the lists what may be of another stage, and of another rank that divides the same layers."""
        groups, parameters = self._optimizer.param_groups, self._parameters()
        sizes = [len(group["params"]) for group in saved["param_groups"]]
        keys = [*chain.from_iterable(group["params"] for group in saved["param_groups"])]
        numbers = [number for number, parameter in enumerate(parameters) if parameter not in self._others]
        whole_sizes = [len(group["params"]) for group in groups]
        is_whole = sizes == whole_sizes
        # Earlier versions numbered the parameters of each stage from 0.
        is_own = keys in (numbers, [*range(len(numbers))])
        if not is_whole and not (is_own and sizes == [len({*group["params"]} - self._others) for group in groups]):
            raise ModelError(
                f"optimizer.load_state_dict(): this is the state of another optimizer or stage, with {sizes} "
                f"parameters in its groups; the optimizer has {whole_sizes}. {SAVE_WHOLE}"
            )
        state = {key: saved["state"][key] for key in saved["state"].keys() - keys}
        for number, key in zip(range(len(keys)) if is_whole else numbers, keys, strict=True):
            parameter = parameters[number]
            if parameter in self._others or key not in saved["state"]:
                continue
            if not isinstance(saved["state"][key], Mapping):
                state[number] = saved["state"][key]
                continue
            values = visible(saved["state"][key])
            state[number] = {kind: self._own_value(parameter, kind, x, parts) for kind, x in values.items()}
            if not is_whole:
                of_stage += filter(torch.is_tensor, state[number].values())
        all_numbers = iter(range(len(parameters)))
        whole_groups = [
            {name: value for name, value in options.items() if is_whole or name != "param_names"}
            | {"params": [next(all_numbers) for _ in group["params"]]}
            for group, options in zip(groups, saved["param_groups"], strict=True)
        ]
        return {**saved, "state": state, "param_groups": whole_groups}

    def _own_value(self, parameter: torch.Tensor, kind: str, value: Any, parts: list[torch.Tensor]) -> Any:
        if isinstance(value, OfOtherStage):
            raise ModelError(f"optimizer.load_state_dict(): this is the state of another stage. {SAVE_WHOLE}")
        if self._is_part(parameter, value):
            parts.append(value)
        elif parameter in self._cuts and torch.is_tensor(value) and value.dim():
            if value.shape != self._shapes[parameter]:
                raise ModelError(
                    f"optimizer.load_state_dict(): {self._label(parameter, kind)} has the shape {tuple(value.shape)} "
                    f"instead of {tuple(self._shapes[parameter])}. {SAVE_WHOLE}"
                )
            return own_part(value, self._cuts[parameter], self._label(parameter, kind))
        return value

    def _after_load(self, optimizer: torch.optim.Optimizer) -> None:
        if any(parameter in self._names for parameter in self._parameters()):  # not for stand-ins
            self.show()

    def close(self) -> None:
        """Remove the hooks, and leave only this rank's state, in plain tensors."""
        for hook in self._hooks:
            hook.remove()
        self.hide()
        for parameter in self._others:
            self._optimizer.state.pop(parameter, None)


class _StageStateDict(dict[str, Any]):
    """`optimizer.state_dict()` of a stage. In a file it has only its own parameters, which no other optimizer takes."""

    def __init__(self, saved: Mapping[str, Any], others: set[int]) -> None:
        super().__init__(saved)
        self._others = others

    def __deepcopy__(self, memo: dict[int, Any]) -> _StageStateDict:
        return _StageStateDict(deepcopy({**self}, memo), self._others)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        state = {key: values for key, values in self["state"].items() if key not in self._others}
        groups = [{**group} for group in self["param_groups"]]
        for group in groups:
            is_own = [number not in self._others for number in group["params"]]
            for name in {"params", "param_names"} & {*group}:
                group[name] = [value for value, keeps in zip(group[name], is_own, strict=True) if keeps]
        return OrderedDict, (), None, None, iter({**self, "state": state, "param_groups": groups}.items())
