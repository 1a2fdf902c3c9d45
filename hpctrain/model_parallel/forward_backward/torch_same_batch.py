"""Checks that the ranks of a replica have the same batch, where the model cannot see it.

Split layers and split samples compare the inputs of every pass. What is left are the targets, and the stages.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch

from hpctrain.base.notes import warn_caller, warning
from hpctrain.errors import ModelError
from hpctrain.model_parallel.checks.torch_same_values import SAME_BATCH_REMEDY, check_same_values, dense_tensors
from hpctrain.model_parallel.loop_division import loop_stage
from hpctrain.parallel.checks.check_interval import is_check_due
from hpctrain.parallel.checks.rehearsed import is_rehearsed
from hpctrain.torch_support.torch_checksums import checksum

if TYPE_CHECKING:
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.synchronizer import Synchronizer

_OF_STAGES = (
    "the first and the last stage of a replica got different inputs and different targets, so the outputs of one batch "
    f"are compared with the targets of another: {SAME_BATCH_REMEDY}. If a stage gets dummies for what it does not use, "
    "pass zeros"
)


class SameBatchCheck:
    """Compares the batches that `forward_backward` gets for one model."""

    def __init__(self) -> None:
        self._num_calls: Counter[bool] = Counter()  # with and without gradients
        self._without_dummies: set[bool] = set()  # those of the two in which the stages have had the same batch

    def check(self, synchronizer: Synchronizer, inputs: Any, targets: Any) -> None:
        """All ranks. Raises ModelError on all."""
        trains = torch.is_grad_enabled()
        self._num_calls[trains] += 1
        if not is_check_due(self._num_calls[trains]):
            return
        plan, stage = synchronizer.plan, loop_stage(synchronizer.division)
        has_loss = stage is None or plan.placement.num_chunks - 1 in stage.chunks
        check_same_values(plan, targets if has_loss else (), "passed different targets to forward_backward()")
        if plan.placement.num_stages > 1:
            self._check_stages(plan, inputs, targets, has_loss=has_loss)

    def _check_stages(self, plan: Plan, inputs: Any, targets: Any, *, has_loss: bool) -> None:
        """A stage may get dummies for what it does not use. So it is enough that the inputs or the targets agree."""
        summary = {"inputs": _content(inputs), "targets": _content(targets), "seed": torch.initial_seed()}
        stages = plan.axes["pipeline"].comm.gather_objects({**summary, "has_loss": has_loss})
        first, last = stages[0], next(stage for stage in stages if stage["has_loss"])
        if is_rehearsed():
            _refuse_any_difference(plan, first, last)
        differs = last["inputs"] not in (None, first["inputs"]) and first["targets"] not in (None, last["targets"])
        is_certain = first["seed"] != last["seed"] or torch.is_grad_enabled() in self._without_dummies
        if any(plan.world.comm.gather_objects(differs and is_certain)):
            raise ModelError(_OF_STAGES)
        if differs:  # they may be dummies of torch.empty()
            warn_caller(warning("stages-other-batches", _OF_STAGES), stacklevel=7)
        elif all(first[part] is not None and first[part] == last[part] for part in ("inputs", "targets")):
            self._without_dummies.add(torch.is_grad_enabled())


def _refuse_any_difference(plan: Plan, first: dict[str, Any], last: dict[str, Any]) -> None:
    """Raise ModelError on all ranks if these two stages may have different batches. All ranks.

    A rehearsal must be stricter than a run: it compares with one rank after turning off the noise that is the cause.
    """
    comparable = [part for part in ("inputs", "targets") if first[part] is not None and last[part] is not None]
    different = [part for part in comparable if first[part] != last[part]]
    mistake = ""
    if different:
        mistake = f"got different {' and '.join(different)}, which are not dummies of zeros"
    elif not comparable and first["seed"] != last["seed"]:
        mistake = "have different seeds, and get dummies in place of batches that could be compared"
    if mistake := next(filter(None, plan.world.comm.gather_objects(mistake)), ""):
        raise ModelError(f"the first and the last stage of a replica {mistake}: {SAME_BATCH_REMEDY}")


_CHECKS: WeakKeyDictionary[Synchronizer, SameBatchCheck] = WeakKeyDictionary()


def check_same_batch(synchronizer: Synchronizer, inputs: Any, targets: Any) -> None:
    """See `SameBatchCheck`. All ranks."""
    if synchronizer not in _CHECKS:
        _CHECKS[synchronizer] = SameBatchCheck()
    _CHECKS[synchronizer].check(synchronizer, inputs, targets)


def _content(samples: Any) -> int | None:
    """A checksum of the dense tensors; None for dummies, in which each tensor repeats one value."""
    flat = [tensor.detach().flatten().clone(memory_format=torch.contiguous_format) for tensor in dense_tensors(samples)]
    if all(((values == values[:1]) | values.isnan()).all() for values in flat):
        return None
    return checksum(flat)
