"""Refuses a state that is only the part of one rank, if other ranks load it too.

Ranks may each load what they have saved. A file does not say which rank that was, but different parts of a trained
model do not have the same values.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, pairwise
from typing import Any

import torch

from hpctrain.arrays.library import on_host
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.adapters.torch_hidden_state import visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import checksum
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
