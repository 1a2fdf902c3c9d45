"""Checks that the targets of the last stage belong to the inputs of the first."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.errors import ModelError
from hpctrain.parallel.checks.torch_same_samples import checksum
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

if TYPE_CHECKING:
    from hpctrain.parallel.plan import Plan

_CHECKED_BATCHES = 2
_DIFFERENT = (
    "the first and the last stage of a replica got different inputs and different targets, so the outputs of one batch "
    "are compared with the targets of another: give all stages the same batch, and seed random generators by "
    "hpctrain.replica(model)[0], not by the rank. If a stage gets dummies for what it does not use, pass zeros"
)


class PairCheck:
    """Compares the first batches of training, so later steps send nothing and wait for no GPU.

    A stage may get dummies for what it does not use. So it is enough that the inputs or the targets agree.
    """

    def __init__(self, *, has_loss: bool) -> None:
        """`has_loss`: whether this rank has the last chunk. In a V-shaped schedule, it also has the first."""
        self._has_loss = has_loss
        self._num_batches = 0

    def check(self, plan: Plan, inputs: Any, targets: Any) -> None:
        """All ranks. Raises ModelError on all if the stages of a replica have different batches and seeds."""
        if self._num_batches == _CHECKED_BATCHES:
            return
        summary = {"inputs": _content(inputs), "targets": _content(targets), "seed": torch.initial_seed()}
        stages = plan.axes["pipeline"].comm.gather_objects({**summary, "has_loss": self._has_loss})
        first, last = stages[0], next(stage for stage in stages if stage["has_loss"])
        differs = last["inputs"] not in (None, first["inputs"]) and first["targets"] not in (None, last["targets"])
        if any(plan.world.comm.gather_objects(differs and first["seed"] != last["seed"])):
            raise ModelError(_DIFFERENT)
        if differs:  # without a known cause, they may be dummies of torch.empty()
            warnings.warn(_DIFFERENT, stacklevel=5)
        self._num_batches += 1


def _content(samples: Any) -> int | None:
    """A checksum of the dense tensors; None for dummies, in which each tensor repeats one value."""
    dense = (tensor for tensor in tensors_in(samples) if tensor.layout == torch.strided and not tensor.is_meta)
    flat = [tensor.detach().flatten().clone(memory_format=torch.contiguous_format) for tensor in dense]
    if all(((values == values[:1]) | values.isnan()).all() for values in flat):
        return None
    return checksum(flat)
