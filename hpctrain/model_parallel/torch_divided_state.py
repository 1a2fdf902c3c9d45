"""`DividedLoopState`: torch's methods for the state of a model and its optimizers, with stages or split layers."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from traceback import walk_stack
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import held_shape, whole_shape
from hpctrain.model_parallel.loop_division import loop_stage
from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage
from hpctrain.model_parallel.torch_loop_optimizer import LoopOptimizer
from hpctrain.parallel.adapters.torch_parameters import persistent_tensors
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.loop_state.torch_loaded_parts import SAVE_WHOLE, refuse_same_parts
from hpctrain.parallel.loop_state.torch_local_hook import LocalHook
from hpctrain.parallel.loop_state.torch_loop_state import TorchLoopState
from hpctrain.parallel.loop_state.torch_whole_model import add_state, copied
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import unregister_cut
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.torch_support import internals


class DividedLoopState(TorchLoopState):
    """Between steps the optimizers look like those of the whole model; see `LoopOptimizer`."""

    def __init__(
        self, model: torch.nn.Module, synchronizer: Synchronizer, whole_groups: Sequence[Sequence[list[torch.Tensor]]]
    ) -> None:
        """`whole_groups`: of each optimizer, the parameters that it had before `distribute`. All ranks."""
        self._plan, self._parts, self._whole_groups = synchronizer.plan, synchronizer.parts, whole_groups
        self._stage = loop_stage(synchronizer.division)
        self._views: list[LoopOptimizer] = []
        super().__init__(model, synchronizer)

    def _add_hooks(self) -> None:
        parts = {tensor: self._whole.parts_of(tensor) for tensor in self._whole.names}
        held = {tensor: held_shape(own) for tensor, own in parts.items() if held_shape(own) != whole_shape(own)}
        check = LocalHook(partial(_check_model_parts, self._plan, held))
        self._hooks.append(self._model.register_load_state_dict_pre_hook(check))  # type: ignore[no-untyped-call]

        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in self._model.named_parameters()}
        for optimizer, groups in zip(self._optimizers, self._whole_groups, strict=True):
            self._views.append(LoopOptimizer(optimizer, groups, names, self._parts, self._plan))
        super()._add_hooks()  # last, because its hook puts back the state that those of the views read

    def begin_step(self, number: int) -> None:
        self._views[number].begin_step()

    def end_step(self, number: int) -> None:
        self._views[number].end_step()

    @contextmanager
    def local(self) -> Iterator[None]:
        for view in self._views:
            view.begin_step()
        try:
            yield
        finally:
            for view in self._views:
                view.end_step()

    def close(self) -> None:
        for view in self._views:
            view.close()
        super().close()

    def join_stages(self) -> None:
        """Weights, buffers, extra state, and the state of the optimizers, if every rank can hold them."""
        states = [[*optimizer.state.values()] for optimizer in self._optimizers]
        if not (self._stage and self._stage.fits_everywhere(states)):
            return
        for module, value in self._whole.extra_states().items():
            module.set_extra_state(value)
        for parameter in self._model.parameters():
            is_here = not isinstance(parameter, OfOtherStage)
            own = [copied(optimizer.state.get(parameter), "cpu") for optimizer in self._optimizers] if is_here else None
            found = next(filter(None, self._plan.axes["pipeline"].comm.gather_objects(own)))
            for optimizer, values in zip(self._optimizers, found, strict=True):
                if values is not None and not is_here:
                    add_state(optimizer, {parameter: values})
        self._stage.join()
        unregister_cut(self._model)


def _check_model_parts(
    plan: Plan,
    held: Mapping[torch.Tensor, tuple[int, ...]],
    model: torch.nn.Module,
    state: dict[str, Any],
    prefix: str,
    *_: Any,
) -> None:
    """A hook before `load_state_dict`, in which ranks only meet if `state` is not that of the whole model.

    `held`: the shape of this rank's part of each divided tensor.
    """
    tensors = {prefix + name: tensor for name, tensor in persistent_tensors(model)}
    own = {name: tensor for name, tensor in tensors.items() if not isinstance(tensor, OfOtherStage)}
    parts = [
        value
        for name, value in state.items()
        if name in own and type(value) is torch.Tensor and value.shape == held.get(own[name])
    ]

    def check_stage() -> None:
        if missing := [name for name, x in own.items() if name not in state and isinstance(x, torch.nn.Parameter)]:
            raise ModelError(
                f'model.load_state_dict(): the state has no "{missing[0]}", like that of another stage. {SAVE_WHOLE}'
            )

    if plan.placement.num_stages > 1:
        given = {name for name in state if name.startswith(prefix) and not name.endswith("_extra_state")}
        if len(own) < len(tensors) and given < tensors.keys() and _is_strict():
            raise_together(plan.world, check_stage)
            refuse_same_parts(plan, "model.load_state_dict()", (), parts)
    elif parts:
        refuse_same_parts(plan, "model.load_state_dict()", (), parts)


def _is_strict() -> bool:
    """The argument of the current `load_state_dict`, which torch does not pass to hooks."""
    return any(internals.strictly_loaded_by(frame) is not None for frame, _ in walk_stack(sys._getframe()))
