"""`forward_backward`: one call instead of forward, loss and backward, which works on any mesh.

The user's loss function returns the loss of each sample, or their sum.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from itertools import chain
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.assembly.step import StepPasses
from hpctrain.assembly.torch_passes import TorchChunks
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.model_parallel.forward_backward.torch_loop_passes import LoopChunks
from hpctrain.model_parallel.forward_backward.torch_loss_weights import global_sums
from hpctrain.model_parallel.forward_backward.torch_same_batch import check_same_batch
from hpctrain.model_parallel.forward_backward.torch_user_loss import LossFunction, UserLoss
from hpctrain.model_parallel.loop_division import LoopDivision, loop_stage, split_samples
from hpctrain.model_parallel.pipeline.torch_keyed_draws import use_up_key
from hpctrain.nn.loss import Loss
from hpctrain.parallel.adapters.torch_sync_batch_norm import refuse_training
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.step_hooks import EvenSteps
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, is_tensor, tensors_in

_MESSAGE = np.dtype("S500")  # of an exception


def forward_backward(
    model: torch.nn.Module, loss_fn: LossFunction, inputs: Any, targets: Any, *, weights: torch.Tensor | None = None
) -> float:
    """Compute the gradients of a batch. Returns its mean loss over the samples of all replicas, on every rank.

        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_fn, inputs, targets)
        optimizer.step()

    It replaces `loss = loss_fn(model(inputs), targets)` and `loss.backward()`, and works on any mesh: one rank,
    replicas, pipeline stages, or both. Batches are divided into micro-batches, as set in `distribute`. Means are exact,
    even if replicas have different numbers of samples, or none. In `torch.no_grad()` no gradients are computed: use it
    for the loss of test data, or for another sum over samples, such as the number of correct predictions.

    Args:
        model: the one returned by `distribute`.
        loss_fn: returns the loss of each sample, (n,), or their sum, e.g. `partial(cross_entropy, reduction="sum")`.
            It gets each sample once, on the last stage, and there on every rank that has a part of the layers. If it
            computes the loss with Python numbers that may depend on the samples, the check that it is a sum may need
            further calls; see docs/pipeline.md.
        inputs: (n, ...), the part of this replica, the same on all its stages; see `replica`. If the batch is divided
            as shown there, dropout in stages is the same on every mesh. For a model with several arguments, pass a
            tuple, or a dict by their names.
        targets: (n, ...), also if `loss_fn` does not use them. For several losses pass a tuple, list or dict, which is
            passed on to `loss_fn`. Both may be nested; values other than tensors are passed on undivided.
        weights: (n, ...), how much each sample counts, such as the mask of its real tokens. The sum of all losses is
            then divided by the sum of the weights of all replicas, not by the number of samples; if that is 0, the loss
            is 0. Losses are not multiplied by them.

    All ranks must call this. Raises ModelError for a model that is not distributed, ranks that do not step together,
    stages with different numbers of samples, different numbers of inputs and targets, stages whose last step
    ended with an exception, and negative weights. If the loss is not a
    sum over samples, every rank raises it, and there are no gradients for a step. If a stage raises any other exception
    during the step, for example in `loss_fn` or a hook, all other ranks raise CommunicationError with its cause.
    """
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
    if stage and synchronizer.plan.loop_parts == "local":
        model = stage.module
    _check_call(synchronizer, model)
    plan, trains = synchronizer.plan, torch.is_grad_enabled()
    if is_loss and plan.has_sync_batch_norm and plan.num_passes > 1:
        refuse_training(model, "forward_backward() divides them: omit accumulate_batches=..., or use GroupNorm")
    if trains:
        synchronizer.before_batch()
    else:
        synchronizer.meet("calls forward_backward() or predict() without gradients")
    batch, kind, divisor = _agree_on_batch(synchronizer, model, inputs, targets, weights)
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
    step = StepPasses(chunks, plan, batch, None if is_loss or in_stages else 1, divisor=divisor)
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
                step.compute_gradients(synchronizer)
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
        total = _sum_of_stages(synchronizer, local_sums(), failure)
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


def _check_call(synchronizer: Synchronizer, model: torch.nn.Module) -> None:
    """Raise ModelError if this model cannot make a step now. This rank alone."""
    plan = synchronizer.plan
    if not isinstance(model, torch.nn.Module):
        raise ModelError("forward_backward() only supports torch modules: call forward() and backward() of your model")
    if not plan.execution_mode.together:
        raise ModelError("forward_backward() needs ranks that step together: use another strategy, or call backward()")
    if not isinstance(synchronizer.join_hooks, EvenSteps):
        raise ModelError(
            "all ranks must call forward_backward(), but in hpctrain.uneven() some have no more batches: omit "
            "that context, and keep calling forward_backward() on these ranks without samples, inputs[:0], "
            "targets[:0]"
        )
    if stage := loop_stage(synchronizer.division):
        stage.check_modes()
    in_stages = plan.placement.num_stages > 1
    if in_stages and plan.stage_messages.is_under_way:  # on all stages: none returns before the others
        raise ModelError(
            "the last forward_backward() raised an exception between its messages, and stages may have got only some "
            "of them: create the model again, load the state_dict() of every stage, and call distribute()"
        )


def _agree_on_batch(
    synchronizer: Synchronizer, model: torch.nn.Module, inputs: Any, targets: Any, weights: torch.Tensor | None
) -> tuple[Batch, int, float]:
    """This replica's part of the global batch, the `_kind` of its inputs, and the divisor of the loss. All ranks."""
    plan = synchronizer.plan
    lengths = [[len(tensor) if tensor.dim() else 0 for tensor in tensors_in(nest)] for nest in (inputs, targets)]
    num_samples = max(lengths[0], default=0)
    others = (length for length in chain(*lengths) if length != num_samples)
    num_targets = next(others, num_samples if lengths[1] else 0)
    kind = _agree(plan, num_samples, num_targets, _kind(inputs))
    global_size, divisor, key = global_sums(plan, num_samples, weights)
    division = synchronizer.division
    if isinstance(division, LoopDivision):
        if division.layers and plan.placement.num_stages > 1:  # otherwise the model compares them
            division.layers.agree(inputs, targets)
        if division.stage and division.stage.needs_inputs:
            division.stage.samples.check(inputs)
    number, count = replica(model)
    ids = number + count * np.arange(num_samples)  # numbered as in the global batch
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


def _sum_of_stages(synchronizer: Synchronizer, mine: np.ndarray, failure: Exception | None) -> np.ndarray:
    """The sum over all ranks, which all call this at the end of a step, also those where it ended with a `failure`.

    These raise it without waiting for the others, which raise CommunicationError with the cause.
    """
    plan = synchronizer.plan
    world, stage = plan.world, plan.axes["pipeline"].rank
    summed = world.all_reduce_async(np.append(mine, failure is not None))
    is_cause = failure is not None and not isinstance(failure, CommunicationError)  # raised when others have cancelled
    if not is_cause:
        *sums, num_failures = summed.wait()
        if not num_failures:
            return np.array(sums)
    plan.stage_messages.is_under_way = True  # also on ranks that have finished
    synchronizer.drop_pass()
    message = f"rank {world.world_rank}, stage {stage}: {type(failure).__name__}: {failure}"
    gathered = world.all_gather_async(np.array([message.encode()] if failure else [], _MESSAGE))
    if failure is not None and is_cause:
        raise failure
    failures = [sent.decode(errors="replace") for sent in gathered.wait()]
    causes = [text for text in failures if f" {CommunicationError.__name__}: " not in text] or failures
    error = CommunicationError(f"a stage raised an exception in forward_backward(): {'; '.join(causes)}")
    error.is_consequence = True
    raise error from failure


def replica(model: torch.nn.Module) -> tuple[int, int]:
    """The number of this rank's replica of a distributed model, from 0, and the number of replicas.

        number, count = hpctrain.replica(model)
        inputs, targets = inputs[number::count], targets[number::count]

    Ranks that hold stages, layers or images of the same replica compute the same samples. Raises ModelError for a model
    that is not distributed.
    """
    plan = synchronizer_of(model, "replica()").plan
    return plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas


def _kind(inputs: Any) -> int:
    """A number for all that the shapes and dtypes of activations depend on, except the number of samples."""
    tensors = [*tensors_in(inputs)]
    autocast = [torch.is_autocast_enabled(tensor.device.type) for tensor in tensors]
    return crc32(repr([autocast, *((tensor.shape[1:], tensor.dtype) for tensor in tensors)]).encode())


def _agree(plan: Plan, num_samples: int, num_targets: int, kind: int) -> int:
    """A `kind` of inputs that is the same on all stages of this replica.

    All ranks. Raises ModelError if the ranks of one replica have different samples.
    """
    counts = np.array([-num_samples, num_samples, -num_targets, num_targets, kind])
    for axis in ("pipeline", "tensor", "domain"):
        plan.axes[axis].all_reduce(counts, Op.MAX)
    fewest, most, fewest_targets, most_targets, kind = counts.tolist()
    if -fewest != most:
        raise ModelError(
            f"the ranks of a replica got {-fewest} to {most} samples, but must compute the same: select them "
            "with hpctrain.replica(model)"
        )
    if not -fewest_targets == most_targets == most:
        raise ModelError(
            f"forward_backward() got {most} inputs and {most_targets} targets: all tensors must have the same "
            "number of samples, (n, ...), because they are divided into micro-batches"
        )
    return kind
