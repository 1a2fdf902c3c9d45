"""`forward_backward` for torch modules.

The user's loss function returns the loss of each sample, or their sum.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.assembly.step import StepPasses
from hpctrain.assembly.torch_passes import TorchChunks
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.model_parallel.forward_backward.global_batch import agree_on_samples, global_sums, sample_ids
from hpctrain.model_parallel.forward_backward.step_failures import check_call, sum_of_stages
from hpctrain.model_parallel.forward_backward.torch_loop_passes import LoopChunks
from hpctrain.model_parallel.forward_backward.torch_same_batch import check_same_batch
from hpctrain.model_parallel.forward_backward.torch_user_loss import LossFunction, UserLoss
from hpctrain.model_parallel.loop_division import LoopDivision, loop_stage, split_samples
from hpctrain.model_parallel.pipeline.torch_keyed_draws import next_key, use_up_key
from hpctrain.nn.loss import Loss
from hpctrain.parallel.adapters.torch_sync_batch_norm import refuse_training
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, is_tensor, tensors_in


def torch_forward_backward(
    model: torch.nn.Module, loss_fn: LossFunction, inputs: Any, targets: Any, *, weights: torch.Tensor | None = None
) -> float:
    """See `hpctrain.forward_backward`."""
    if unfreezing := synchronizer_of(model, "forward_backward()").unfreezing:
        unfreezing.catch_up()
    synchronizer = synchronizer_of(model, "forward_backward()")
    if synchronizer.is_filler:  # of a run's loader
        synchronizer.note_filler(is_filler=synchronizer.is_filler(next(iter(tensors_in(inputs)), None)))
    if synchronizer.has_filler:
        inputs, targets, weights = each_tensor((inputs, targets, weights), lambda x: x[:0] if x.dim() else x)
    return run_passes(synchronizer, model, loss_fn, inputs, targets, weights)


def run_passes(
    synchronizer: Synchronizer,
    model: torch.nn.Module,
    loss_fn: LossFunction,
    inputs: Any,
    targets: Any,
    weights: torch.Tensor | None = None,
    *,
    is_loss: bool = True,
) -> float:
    """See `forward_backward`. If `loss_fn` only keeps the outputs, it is not checked, and a rank alone gets all."""
    stage = loop_stage(synchronizer.division)
    check_call(synchronizer)
    if stage:
        stage.check_modes()
    plan, trains = synchronizer.plan, torch.is_grad_enabled()
    if is_loss and plan.has_sync_batch_norm and plan.num_passes > 1:
        refuse_training(model, "forward_backward() divides them: omit accumulate_batches=..., or use GroupNorm")
    if trains:
        synchronizer.before_batch()
    else:
        synchronizer.meet("calls forward_backward() or predict() without gradients")
    batch, kind, divisor = _agree_on_batch(synchronizer, inputs, targets, weights)
    if is_loss:
        check_same_batch(synchronizer, inputs, targets)
    with synchronizer.batch() if trains else nullcontext(), CountedSamples(count=plan.axes["tensor"].rank == 0):
        loss, has_borrowed = _compute(synchronizer, model, loss_fn, batch, kind, divisor, is_loss=is_loss)
    if has_borrowed and stage:
        stage.repay()
    return loss


def _compute(
    synchronizer: Synchronizer,
    model: torch.nn.Module,
    loss_fn: LossFunction,
    batch: Batch,
    kind: int,
    divisor: float,
    *,
    is_loss: bool,
) -> tuple[float, bool]:
    """The mean loss of a batch on which all ranks have agreed, and whether it has gradients for other stages."""
    plan, stage, trains = synchronizer.plan, loop_stage(synchronizer.division), torch.is_grad_enabled()
    in_stages = plan.placement.num_stages > 1
    chunks = synchronizer.chunks = synchronizer.chunks or _chunks_of(model, synchronizer)
    assert isinstance(chunks, LoopChunks)
    user_loss = chunks.loss_fn
    assert isinstance(user_loss, UserLoss)
    step = StepPasses(chunks, plan, synchronizer)
    step.begin(batch, None if is_loss or in_stages else 1, divisor=divisor)
    if in_stages:
        plan.stage_messages.begin(kind)

    def local_sums() -> np.ndarray:
        has_borrowed = bool(stage and stage.has_borrowed)
        # Each pass may be averaged, but only the last one needs to wait for a GPU.
        is_last = len(step.unread_metrics()) == sum(len(part) > 0 for part in step.micro_batches)
        loss = step.sums(reads_gpu=is_last).metrics["loss"]
        return np.array([loss, bool(user_loss.refusal), chunks.has_drawn(), has_borrowed])

    failure: Exception | None = None
    try:
        with (
            synchronizer.carrying(local_sums) as carried,
            user_loss.calling(loss_fn, checks=is_loss),
            stage.batch(model, plan, loss_fn) if stage else nullcontext(),
        ):
            if trains:
                step.compute_gradients()
            else:
                step.evaluate()
    except Exception as error:
        if not in_stages:
            if trains and plan.num_passes > 1:  # earlier micro-batches of this step left gradients
                synchronizer.drop_pass()
            raise
        step.cancel()
        failure = stage.explained(error) if stage else error
    if in_stages:
        total = sum_of_stages(synchronizer, local_sums(), failure)
    elif carried.total is None:
        total = plan.world.all_reduce(local_sums(), Op.SUM)
    else:
        total = carried.total
    loss, num_refusals, num_drawn, num_borrowers = total.tolist()
    if num_drawn:
        use_up_key()
    if num_refusals:
        if trains:
            synchronizer.drop_step()
        raise ModelError(next(filter(None, plan.world.comm.gather_objects(user_loss.refusal))))
    return float(loss / divisor), num_borrowers > 0


def _agree_on_batch(
    synchronizer: Synchronizer, inputs: Any, targets: Any, weights: torch.Tensor | None
) -> tuple[Batch, int, float]:
    """This replica's part of the global batch, the `_kind` of its inputs, and the divisor of the loss. All ranks."""
    plan = synchronizer.plan
    num_samples, kind = agree_on_samples(plan, tensors_in(inputs), tensors_in(targets), _kind(inputs))
    key = next_key() if plan.placement.num_stages > 1 and not plan.world.rank else 0
    weights = None if weights is None else torch.as_tensor(weights).detach()
    global_size, divisor, key = global_sums(plan, num_samples, weights, key)
    division = synchronizer.division
    if isinstance(division, LoopDivision):
        if division.layers and plan.placement.num_stages > 1:  # otherwise the model compares them
            division.layers.agree(inputs, targets)
        if division.stage and division.stage.needs_inputs:
            division.stage.samples.check(inputs)
    ids = sample_ids(plan, num_samples)
    return Batch(inputs, targets, ids, global_size, key, 0, is_array=is_tensor), kind, divisor


def _chunks_of(model: torch.nn.Module, synchronizer: Synchronizer) -> TorchChunks:
    """The passes of a distributed model."""
    plan = synchronizer.plan
    is_divided = plan.world.size * plan.accumulation.num_micro_batches > 1
    loss = Loss(UserLoss(is_divided=is_divided))
    layers, stage = split_samples(synchronizer.division), loop_stage(synchronizer.division)
    model = stage.model if stage else model
    if layers is not None:
        return LoopChunks(model, layers.chunks, loss, layers.part, stage)
    return LoopChunks(model, {0: partial(call_with, model)} if stage is None else stage.chunks, loss, stage=stage)


def _kind(inputs: Any) -> int:
    """A number for all that the shapes and dtypes of activations depend on, except the number of samples."""
    tensors = [*tensors_in(inputs)]
    autocast = [torch.is_autocast_enabled(tensor.device.type) for tensor in tensors]
    return crc32(repr([autocast, *((tensor.shape[1:], tensor.dtype) for tensor in tensors)]).encode())
