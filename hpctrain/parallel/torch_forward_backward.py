"""`forward_backward`: one call instead of forward, loss and backward, which works on any mesh.

The user's loss function must return a sum over samples.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from math import isfinite
from operator import itemgetter
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.layout.blocks import blocks
from hpctrain.parallel.distribution import Distribution
from hpctrain.parallel.domain.torch_images import SharedImages
from hpctrain.parallel.pipeline.executor import MicroBatches
from hpctrain.parallel.pipeline.torch_passes import TorchChunks, TorchPass
from hpctrain.parallel.pipeline.torch_stage import TorchStage
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import distribution_of
from hpctrain.parallel.same_samples import check_same_samples
from hpctrain.parallel.torch_same_samples import checksum
from hpctrain.parallel.trainable import SharedLayers
from hpctrain.parallel.uneven import EvenSteps
from hpctrain.tracing.torch_pytree import call_with, each_tensor, tensors_in


def forward_backward(model: torch.nn.Module, loss_fn: Loss, inputs: Any, targets: Any) -> float:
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
        loss_fn: returns the sum over samples, e.g. `partial(cross_entropy, reduction="sum")`. To verify this, it is
            also called with some samples, and with the same samples twice.
        inputs: (n, ...), the part of this replica, the same on all its stages; see `replica`. If the batch is divided
            as shown there, dropout in stages is the same on every mesh. For a model with several arguments, pass a
            tuple, or a dict by their names.
        targets: (n, ...), also if `loss_fn` does not use them. For several losses pass a tuple, list or dict, which is
            passed on to `loss_fn`.

    All ranks must call this. Raises ModelError for a model that is not distributed, ranks that do not step together,
    stages with different numbers of samples, different numbers of inputs and targets, stages whose gradients have not
    been used yet or whose last step ended with an exception, and a loss with more than one number. If the loss is not a
    sum over samples, every rank raises it, and there are no gradients for a step. If a stage raises any other exception
    during the step, for example in `loss_fn` or a hook, all other ranks raise CommunicationError with its cause.
    """
    distribution = distribution_of(model, "forward_backward()")
    plan = distribution.plan
    if not isinstance(model, torch.nn.Module):
        raise ModelError("forward_backward() only supports torch modules: call forward() and backward() of your model")
    if not plan.execution_mode.together:
        raise ModelError("forward_backward() needs ranks that step together: use another strategy, or call backward()")
    if not isinstance(distribution.join_hooks, EvenSteps):
        raise ModelError(
            "all ranks must call forward_backward(), but in hpctrain.uneven() some have no more batches: omit "
            "that context, and keep calling forward_backward() on these ranks without samples, inputs[:0], "
            "targets[:0]"
        )
    in_stages = plan.placement.num_stages > 1
    if in_stages and plan.messages.is_under_way:  # on all stages: none returns before the others
        raise ModelError(
            "the last forward_backward() raised an exception between its messages, and stages may have got only some "
            "of them: create the model again, load the state_dict() of every stage, and call distribute()"
        )
    if in_stages and torch.is_grad_enabled() and distribution.num_passes and not distribution.has_averaged:
        raise ModelError(
            "backward() was called before forward_backward(), which completes the gradients of a stage: call "
            "it afterwards, for example for a penalty on weights"
        )
    lengths = [[len(its) if its.dim() else 0 for its in tensors_in(value)] for value in (inputs, targets)]
    num_samples = max(lengths[0], default=0)
    num_targets = next((its for its in chain(*lengths) if its != num_samples), num_samples if lengths[1] else 0)
    is_late = torch.is_grad_enabled() and _has_averaged(distribution, model)
    everybody, kind = _agree(plan, num_samples, num_targets, is_late, _kind(inputs))
    if distribution.layers and in_stages:  # otherwise the model compares them
        distribution.layers.agree(inputs, targets)
    if isinstance(model, TorchStage) and model.needs_inputs:
        check_same_samples(plan.axes["pipeline"], checksum(inputs))
    number, count = replica(model)
    step = distribution.num_steps
    ids = number + count * np.arange(num_samples)  # numbered as in the global batch
    samples = [
        Samples(each_tensor(inputs, itemgetter(its)), each_tensor(targets, itemgetter(its)), ids[its], step, loss_fn)
        for its in blocks(num_samples, plan.accumulation.num_micro_batches)
    ]
    scale = plan.accumulation.loss_scale / max(everybody, 1)
    chunks = distribution.chunks = distribution.chunks or LossChunks(model, distribution.layers)
    micro_batches = MicroBatches(chunks, plan, samples, scale, distribution.reduce)
    plan.messages.begin(kind)
    failure: Exception | None = None
    try:
        micro_batches.run(plan.schedule if torch.is_grad_enabled() else plan.forward_only(len(samples)))
        if torch.is_grad_enabled():
            distribution.skip_passes(sum(not len(its) for its in samples))
    except Exception as error:
        if not in_stages:
            if torch.is_grad_enabled() and plan.num_passes > 1:  # earlier micro-batches of this step left gradients
                distribution.drop_pass()
            raise
        micro_batches.cancel()
        failure = error
    mine = np.zeros(3)
    if not plan.axes["tensor"].rank:  # the other ranks have computed the same samples
        for sums, _ in micro_batches.metrics.values():
            mine += [*map(float, sums)]
    total = _sum_of_stages(distribution, mine, failure) if in_stages else plan.world.all_reduce(mine, Op.SUM)
    loss, once, twice = map(float, total)
    if once:
        if torch.is_grad_enabled():
            distribution.drop_step()
        raise ModelError(
            f"loss_fn returned {once:.6g} for some samples, and {twice:.6g} when each was used twice: it must "
            "return the sum over samples, not the mean. Use for example partial(cross_entropy, "
            'reduction="sum"), applied to the outputs, not to a loss computed by the model; for a penalty on '
            "weights, call its backward() afterwards"
        )
    return loss / max(everybody, 1)


def _sum_of_stages(distribution: Distribution, mine: np.ndarray, failure: Exception | None) -> np.ndarray:
    """The sum over all ranks, which all call this at the end of a step, also those where it ended with a `failure`.

    These raise it without waiting for the others, which raise CommunicationError with the cause.
    """
    plan = distribution.plan
    world, stage = plan.world, plan.axes["pipeline"].rank
    summed = world.all_reduce_async(np.append(mine, failure is not None))
    is_cause = failure is not None and not isinstance(failure, CommunicationError)  # raised when others have cancelled
    if not is_cause:
        *sums, num_failures = summed.wait()
        if not num_failures:
            return np.array(sums)
    plan.messages.is_under_way = True  # also on ranks that have finished
    distribution.drop_pass()
    words = f"rank {world.world_rank}, stage {stage}: {type(failure).__name__}: {failure}"
    gathered = world.all_gather_async(np.array([words.encode()] if failure else [], _WORDS))
    if failure is not None and is_cause:
        raise failure
    failures = [its.decode(errors="replace") for its in gathered.wait()]
    causes = [its for its in failures if f" {CommunicationError.__name__}: " not in its] or failures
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
    plan = distribution_of(model, "replica()").plan
    return plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas


def _has_averaged(distribution: Distribution, model: torch.nn.Module) -> bool:
    """Whether stages already have averaged gradients, to which no pass can add."""
    unused = distribution.plan.placement.num_stages > 1 and distribution.has_averaged
    return unused and any(its.grad is not None and bool(its.grad.any()) for its in model.parameters())


def _kind(inputs: Any) -> int:
    """A number for all that the shapes and dtypes of activations depend on, except the number of samples."""
    tensors = [*tensors_in(inputs)]
    autocast = [torch.is_autocast_enabled(its.device.type) for its in tensors]
    return crc32(repr([autocast, *((its.shape[1:], its.dtype) for its in tensors)]).encode())


def _agree(plan: Plan, num_samples: int, num_targets: int, is_late: bool, kind: int) -> tuple[int, int]:
    """Number of samples of all replicas, and a `kind` of inputs that is the same on all stages of this replica.

    All ranks. Raises ModelError if the ranks of one replica have different samples, and if it `is_late` for more.
    """
    counts = np.array([-num_samples, num_samples, is_late, -num_targets, num_targets, kind])
    for axis in ("pipeline", "tensor", "domain"):
        plan.axes[axis].all_reduce(counts, Op.MAX)
    fewest, most, any_late, fewest_targets, most_targets, kind = counts.tolist()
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
    if any_late:
        raise ModelError(
            "forward_backward() was called again before optimizer.step(), but the gradients of the first call "
            "have already been averaged: pass all samples of a step at once, with more micro_batches=..., or "
            "call zero_grad()"
        )
    everybody = int(plan.axes["data"].all_reduce(np.array([num_samples]), Op.SUM)[0])
    return everybody // plan.axes["domain"].size, kind


Loss = Callable[[Any, Any], torch.Tensor]
"""From outputs (n, ...) and targets (n, ...) to the sum of the loss over the n samples, a tensor with one number."""

_WORDS = np.dtype("S500")  # of an exception
_ROUNDING = 1e-4  # relative tolerance for a sum; a penalty on weights may be as small
_ROUNDING_16_BITS = 0.05  # the same for a loss computed in 16 bits


@dataclass(frozen=True)
class Samples:
    """A micro-batch of n samples.

    Attributes:
        inputs, targets: (n, ...) each.
        ids: (n,) int64, their positions in the batch of all replicas.
        epoch: the number of the step. Dropout is keyed by it and the ids.
        loss_fn: called with outputs and targets.
    """

    inputs: Any
    targets: Any
    ids: np.ndarray
    epoch: int
    loss_fn: Loss

    def __len__(self) -> int:
        return len(self.ids)

    def stand_in(self) -> Samples:
        """Two samples of zeros with the same structure: for a pass that is made only for other ranks."""
        inputs, targets = each_tensor((self.inputs, self.targets), lambda x: x.new_zeros((2, *x.shape[1:])))
        return Samples(inputs, targets, np.zeros(2, np.int64), self.epoch, self.loss_fn)

    def loss(self, outputs: Any, targets: Any) -> torch.Tensor:
        """Raises ModelError if the loss is not a single number."""
        loss = self.loss_fn(outputs, targets)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            kind = f"tensor of shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
            raise ModelError(
                f"loss_fn returned a {kind}, but must return a tensor with one number, the sum over samples"
            )
        return loss


class LossChunks(TorchChunks):
    """Implements `Chunks` for micro-batches that are `Samples`.

    Its metrics are the loss, and two numbers that show whether `loss_fn` returns a sum: if not, they are the loss of
    some samples, and of the same samples used twice; otherwise zeros. In each step, the rank with the outputs of the
    first sample checks this.
    """

    def __init__(self, model: torch.nn.Module, layers: SharedLayers | None = None) -> None:
        """`layers`: the layers of the model that ranks divide."""
        if isinstance(layers, SharedImages):
            super().__init__(model, layers.chunks, layers.part)
        else:
            super().__init__(model, model.chunks if isinstance(model, TorchStage) else {0: partial(call_with, model)})
        self._weight_gradients = model.weight_gradients if isinstance(model, TorchStage) else None
        self._sums: set[Hashable] = set()  # loss functions that return sums, by their `_meaning`

    def forward(self, batch: Samples, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """Stages may also need the inputs of the model."""
        if isinstance(self.model, TorchStage):
            self.model.begin(chunk, batch.inputs)
        return super().forward(batch, chunk, inputs)

    def loss(self, its: TorchPass) -> Sequence[torch.Tensor | float]:
        """Raises ModelError if the loss is not a single number."""
        own = self._domain.samples(len(its.batch))
        targets, num_samples = each_tensor(its.batch.targets, itemgetter(own)), len(its.batch.ids[own])
        if not num_samples:  # other ranks have the samples, and wait for this one in the backward pass
            its.result = sum(output.sum() for output in tensors_in(its.result))  # type: ignore[assignment]
            return 0.0, 0.0, 0.0
        is_first = its.batch.ids[0] == 0 and self._domain.rank == 0
        unlike_sum = self._check(its.result, targets, num_samples, its.batch) if is_first else (0.0, 0.0)
        its.result = its.batch.loss(its.result, targets)
        return its.result.detach(), *unlike_sum

    @torch.no_grad()
    def _check(self, outputs: Any, targets: Any, num_samples: int, batch: Samples) -> tuple[float, float]:
        """Uses half of the samples, before the graph of the loss exists: so it needs no additional memory."""
        meaning = _meaning(batch.loss_fn)
        if meaning in self._sums or not _is_cut_by_samples(outputs, num_samples):
            return 0.0, 0.0
        half = (num_samples + 1) // 2
        some = each_tensor((outputs, targets), lambda its: its[:half] if its.dim() else its)
        once = float(batch.loss(*some))
        again = [*range(half), *range(half)]  # an index, because ranks may have the logits of some classes only
        twice = float(batch.loss(*each_tensor(some, lambda its: its[again] if its.dim() else its)))
        if not once or not isfinite(once + twice):  # no conclusion is possible: check again in the next step
            return 0.0, 0.0
        is_rough = any(its.is_floating_point() and its.itemsize < 4 for its in tensors_in(some))
        rounding = _ROUNDING_16_BITS if is_rough else _ROUNDING
        if abs(twice - 2 * once) > rounding * abs(once):
            return once, twice
        self._sums.add(meaning)
        return 0.0, 0.0


_KINDS = str, bool, partial, FunctionType, torch.nn.modules.loss._Loss
"""Types of attributes that distinguish loss functions."""


def _is_cut_by_samples(outputs: Any, num_samples: int) -> bool:
    """Whether all outputs of a model are tensors (n, ...), or single numbers, such as its own loss."""
    shapes = [its.shape[:1] for its in tensors_in(outputs)]
    return bool(shapes) and all(its in ((), (num_samples,)) for its in shapes)


def _meaning(function: Any) -> Hashable:
    """An identifier of a loss function that is the same if it is created again in each step. Keeps only its code alive.

    It consists of its code and of its constants: strings such as "sum", functions, and losses of torch, also inside
    objects.
    """
    found: list[Hashable] = []
    parts, seen = [function], set[int]()
    while parts:
        its = parts.pop()
        if isinstance(its, partial):
            parts += [its.func, *its.args, *its.keywords.values()]
        elif isinstance(its, FunctionType) and id(its) not in seen:  # recursive functions refer to themselves
            seen.add(id(its))
            found.append(its.__code__)
            filled = [cell.cell_contents for cell in its.__closure__ or () if cell != CellType()]
            parts += [*filled, *(its.__defaults__ or ())]
        elif isinstance(its, (str, bool)):
            found.append(its)
        elif isinstance(its, MethodType):
            parts += [its.__func__, its.__self__]
        else:
            found.append((type(its), getattr(its, "__qualname__", None)))
            kept = {} if isinstance(its, (type, ModuleType)) else getattr(its, "__dict__", {})
            parts += [part for part in (*kept.values(), *kept.get("_modules", {}).values()) if isinstance(part, _KINDS)]
    return tuple(found)
