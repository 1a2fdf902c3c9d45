"""Refuses a state that is only the part of one rank, if other ranks load it too.

Ranks may each load what they have saved. A file does not say which rank that was, but different parts of a trained
model do not have the same values.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, pairwise
from traceback import walk_stack
from typing import Any

import torch

from hpctrain.arrays.library import on_host
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.adapters.torch_hidden_state import visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, persistent_tensors
from hpctrain.parallel.checks.raise_together import raise_together
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import checksum
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import unmarked

SAVE_WHOLE = (
    "Let each rank load the file that it has saved, on the same mesh. For one file that fits any mesh, save "
    "hpctrain.state_dict(model, optimizer), and load it with hpctrain.load_state_dict(model, optimizer, state)"
)


def check_optimizer_parts(model: torch.nn.Module, optimizers: Sequence[Any], world: Group, mesh: Mesh) -> None:
    """Raise ModelError if optimizers have loaded parts of a state that do not fit the ranks. Before `distribute`.

    All ranks.
    """
    parts = [
        value
        for optimizer in optimizers
        if is_standard(optimizer)
        for parameter in model.parameters()
        for kind, value in visible(optimizer.state.get(parameter, {})).items()
        if torch.is_tensor(value) and kind not in NUMBERS and value.shape != parameter.shape
    ]
    everybody = world.comm.gather_objects(_checksums(parts) if parts else None)
    if mesh.axes["tensor"] == 1 and any(sums is not None for sums in everybody):
        raise ModelError(
            "distribute(): the state of the optimizer has other shapes than its parameters, like the part of one rank "
            f"with tensor=2. {SAVE_WHOLE}"
        )
    for first, second in chain.from_iterable(map(pairwise, mesh.groups("tensor"))):
        if everybody[first] and everybody[first] == everybody[second]:
            raise _same_parts_error("distribute(), after optimizer.load_state_dict()", first, second)


def check_model_parts(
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
    from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage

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


def refuse_same_parts(plan: Plan, call: str, of_stage: Iterable[torch.Tensor], parts: Iterable[torch.Tensor]) -> None:
    """Raise ModelError if ranks with different parts of the model were given the same tensors. All ranks."""
    own = plan.axes["pipeline"].rank, plan.axes["tensor"].rank, _checksums(of_stage), _checksums(parts)
    first: dict[tuple[int, tuple[int, ...]], tuple[int, int]] = {}
    for rank, (stage, part, *found) in enumerate(plan.world.comm.gather_objects(own)):
        for scope, place, sums in zip((-1, stage), (stage, part), found, strict=True):
            other_place, other = first.setdefault((scope, sums), (place, rank))
            if sums and other_place != place:
                raise _same_parts_error(call, other, rank)


def _same_parts_error(call: str, first: int, second: int) -> ModelError:
    """For all ranks."""
    error = ModelError(
        f"{call}: ranks {first} and {second} have different parts of the model, but were given the same state, which "
        f"is only the part of one rank. {SAVE_WHOLE}"
    )
    error.is_everywhere = True
    return error


def _checksums(tensors: Iterable[torch.Tensor]) -> tuple[int, ...]:
    """Of those whose elements are not all equal, as initial ones may be on any rank."""
    arrays = (on_host(unmarked(tensor)).reshape(-1) for tensor in tensors)
    return tuple(checksum(array) for array in arrays if (array != array[:1]).any())
