"""Uneven batches: a rank without further batches continues to take part in the steps of the others.

    rank 0   step 1   step 2   step 3   step 4          mean over both, both, rank 0, rank 0
    rank 1   step 1   step 2   (3)      (4)             no own gradient, the same updates

Before each average, ranks exchange which of them still have a batch. If some have none, the mean is over the others,
and changes that these make (clipped gradients, learning rates) are copied from the first of them. When no rank has a
batch, all continue together. The API follows `torch.distributed.algorithms.join`.

Additional bytes sent: 8 p log2 p per step; while some ranks have no batch, a broadcast of the gradients that are read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.collectives.all_reduce.recursive_doubling import recursive_doubling
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.flight_log import NO_BATCH
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.optim.options import option_groups, set_option_groups
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.step_hooks import record_phase
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import Bucket


@contextmanager
def uneven(model: Any) -> Iterator[None]:
    """Return a context for a training loop in which ranks may have different numbers of batches.

    A rank that has finished its loop keeps taking part in the steps of the other ranks, until no rank has a batch. In
    each step, the gradient is the mean over the ranks that still have a batch. All ranks end with the same weights.

    A rank without a batch copies the learning rates and the other options of the optimizer from the first rank that has
    a batch. A scheduler that you call once for each batch counts fewer steps on a rank with fewer batches.

    All ranks must enter the context. Each step must consist of one backward pass and `optimizer.step()`. Do not call
    other collectives in the loop, because ranks that have finished do not take part in them.

    Args:
        model: a model from `distribute`, with one optimizer.

    Returns:
        A context manager for a `with` statement.

    Raises ModelError if the model is not distributed or has several optimizers. It also raises ModelError with a
    pipeline, with `domain`, with sharded gradients or parameters of a torch module, and with strategies in which each
    rank has its own weights, such as gossip.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer)
        batches = [(x, y)] * (world.rank + 1)  # each rank has another number of batches
        with hpctrain.uneven(model):
            for inputs, targets in batches:
                optimizer.zero_grad()
                loss_fn(model(inputs), targets).backward()
                optimizer.step()
    """
    synchronizer = synchronizer_of(model, "uneven()")
    refuse_what_is_not_even(synchronizer.plan)
    if len(synchronizer.optimizers) > 1:
        raise ModelError(
            f"hpctrain.uneven() only supports one optimizer, but this model has {len(synchronizer.optimizers)}: "
            "a rank without batches does not know which one makes the next step. Make the same number of steps "
            "on all ranks"
        )
    if synchronizer.plan.has_sync_batch_norm:
        from hpctrain.parallel.adapters.torch_sync_batch_norm import refuse_training

        refuse_training(
            model,
            "in hpctrain.uneven() some ranks make no more passes: omit that context, and keep calling "
            "hpctrain.forward_backward() on these ranks without samples, inputs[:0], targets[:0]",
        )
    steps = UnevenSteps(synchronizer)
    before, synchronizer.join_hooks = synchronizer.join_hooks, steps
    try:
        yield
        steps.take_part()
    finally:
        synchronizer.join_hooks = before
    steps.close()


def refuse_what_is_not_even(plan: Plan) -> None:
    """Raise ModelError for strategies in which a rank cannot make a step without a batch, or does not need to."""
    doing = f"hpctrain.uneven() does not support {plan.gradient_sync.description}: "
    if not plan.execution_mode.together:
        raise ModelError(
            f"{doing}ranks may make different numbers of steps in any case. Omit it, and end with hpctrain.consensus()"
        )
    if plan.weight_sync.has_replicas:
        raise ModelError(f"{doing}each rank has its own weights. Make the same number of steps on all ranks")
    if plan.placement.num_stages > 1:
        raise ModelError(
            f"{doing}the stages of a model compute each step together. On ranks without further batches, keep "
            "calling hpctrain.forward_backward() without samples: inputs[:0], targets[:0]"
        )
    if plan.num_replicas < plan.num_readers:
        raise ModelError(
            f"{doing}several ranks compute each image together. On ranks without further batches, keep calling "
            "hpctrain.forward_backward() without samples: inputs[:0], targets[:0]"
        )
    if plan.gradient_sync.temporary_buffers:
        raise ModelError(
            f'{doing}ranks synchronise during backward(). Use shard="optimizer", or make the same number of '
            "steps on all ranks"
        )
    if (num_passes := plan.num_passes) > 1:
        raise ModelError(f"{doing}a step has {num_passes} backward passes. Use accumulate_batches=1")


class UnevenSteps:
    """Implements `JoinHooks` for ranks that may run out of batches.

    Attributes:
        plan: of the model.
        phases: see `StepCounter`.
        has_batch: whether this rank is still in its loop.
    """

    def __init__(self, synchronizer: Synchronizer) -> None:
        """All ranks."""
        self.plan = synchronizer.plan
        self.phases = None
        self._synchronizer = synchronizer
        group = self.plan.axes["data"]
        self._comm: Communicator = group.comm.split(0, group.rank)
        self.has_batch = True
        self._ranks: list[int] = []  # ranks with a batch in this step
        self._is_counted = False  # whether they are known before the average

    @property
    def num_steps(self) -> int:
        """Number of completed steps."""
        return self._synchronizer.num_steps

    def before_send(self) -> None:
        """With a transport, ranks without a batch must learn of the step first: GPUs would wait for theirs."""
        if self.plan.transport and not self._is_counted:
            self._count()
            self._is_counted = True

    def begin_average(self) -> None:
        """Determine which ranks have a batch; ranks without one already know."""
        if self._synchronizer.num_passes > 1:
            raise ModelError(
                "hpctrain.uneven() only supports one backward pass per step, but this is the second since the last "
                "optimizer.step(): add the losses, and call backward() once"
            )
        if self.has_batch and not self._is_counted:
            self._count()
        self._is_counted = False

    def correct(self, means: Iterable[Any]) -> None:
        """The means were divided by the number of all ranks that read batches."""
        num_readers = self.plan.num_readers
        with_batch = sum(rank < num_readers for rank in self._ranks)
        if 0 < with_batch < num_readers:
            for mean in means:
                mean *= num_readers / with_batch

    def begin_step(self, optimizer: Any, read: Sequence[Bucket]) -> None:
        """All ranks use the gradients and options of the first rank with a batch."""
        group = self.plan.axes["data"]
        if len(self._ranks) == group.size:
            return
        first = self._ranks[0]
        for bucket in read:
            group.broadcast(bucket.gradient_buffer, first)
        options = group.comm.gather_objects(option_groups(optimizer) if group.rank == first else [])[first]
        if not self.has_batch:
            set_option_groups(optimizer, options)

    def take_part(self) -> None:
        """This rank has no more batches: make steps without one as long as other ranks have some. All ranks."""
        if self._synchronizer.num_passes:
            raise ModelError("the loop in hpctrain.uneven() has ended between backward() and optimizer.step()")
        self.has_batch = False
        while self._wait_for_batch():
            self._synchronizer.step_without_batch()

    @record_phase(NO_BATCH)
    def _wait_for_batch(self) -> int:
        """Wait until the ranks with a batch average.

        Each step is a separate record, because all together may take long.
        """
        return self._count()

    def _count(self) -> int:
        present = np.zeros(self._comm.size, np.int64)
        present[self._comm.rank] = self.has_batch
        recursive_doubling(self._comm, present, Op.SUM)
        self._ranks = np.flatnonzero(present).tolist()
        return len(self._ranks)

    def close(self) -> None:
        """Release the communicator. All ranks."""
        self._comm.close()
