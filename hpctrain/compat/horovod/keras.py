"""The API of `horovod.keras` for Keras 3 on TensorFlow: `import hpctrain.compat.horovod.keras as hvd`."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import keras
import numpy as np

from hpctrain.compat.horovod import operations
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.process_sets import init as init
from hpctrain.compat.horovod.process_sets import local_rank as local_rank
from hpctrain.compat.horovod.process_sets import local_size as local_size
from hpctrain.compat.horovod.process_sets import rank as rank
from hpctrain.compat.horovod.process_sets import shutdown as shutdown
from hpctrain.compat.horovod.process_sets import size as size
from hpctrain.compat.horovod.reduce_op import ReduceOp, Reduction

Average, Sum, Adasum, Min, Max, Product = ReduceOp

_OF_TENSORFLOW = (
    "Compression",
    "allgather",
    "allgather_object",
    "allreduce",
    "broadcast",
    "broadcast_object",
    "broadcast_variables",
)


def __getattr__(name: str) -> Any:
    """Names that `horovod.keras` takes from `horovod.tensorflow`."""
    if name not in _OF_TENSORFLOW:
        raise AttributeError(f"{__name__} has no {name}")
    return getattr(import_module("hpctrain.compat.horovod.tensorflow"), name)


def DistributedOptimizer(
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = None,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: ReduceOp = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Wrap a Keras optimizer, so that each step uses the gradients of all ranks.

    It works in `model.fit`, and in loops that call `apply_gradients`.

    Args:
        optimizer: a Keras optimizer.
        name: has no effect.
        device_dense, device_sparse: have no effect, because tensors are sent through host memory.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        sparse_as_dense: whether sparse gradients are sent as dense tensors.
        gradient_predivide_factor: with Average, gradients are divided by this factor before the sum over the ranks, and
            multiplied by it afterwards.
        op: how the gradients are combined.
        backward_passes_per_step: the number of batches whose gradients are added up for each step.
        average_aggregated_gradients: whether the gradients of these batches are averaged, and not added.
        num_groups, groups: have no effect, because all gradients are sent together.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new optimizer with the class and the settings of `optimizer`.

    Raises ValueError if the backend of Keras is not TensorFlow.
    """
    if keras.backend.backend() != "tensorflow":
        raise ValueError(f"Keras uses {keras.backend.backend()}, but hvd.keras needs KERAS_BACKEND=tensorflow")
    from hpctrain.compat.horovod.tensorflow import reduce_gradients

    kind, settings = type(optimizer), optimizer.get_config()
    if backward_passes_per_step > 1:
        if settings.get("gradient_accumulation_steps"):
            raise ValueError("give backward_passes_per_step, or gradient_accumulation_steps of Keras, not both")
        settings["gradient_accumulation_steps"] = backward_passes_per_step  # whose gradients Keras averages
    num_added = 1 if average_aggregated_gradients else backward_passes_per_step
    how = compression, op, 1 / gradient_predivide_factor, gradient_predivide_factor * num_added, process_set

    def apply(self: Any, grads: Any, trainable_variables: Any = None) -> Any:
        return kind.apply(self, reduce_gradients(list(grads), sparse_as_dense, *how), trainable_variables)

    return type(kind.__name__, (kind,), {"apply": apply}).from_config(settings)  # type: ignore[attr-defined]


class BroadcastGlobalVariablesCallback(keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that copies the weights and the optimizer state of one rank to all ranks, after the first batch.

    All ranks must use the callback.

    Args:
        root_rank: the rank that sends.
    """

    def __init__(self, root_rank: int) -> None:
        super().__init__()
        self._root_rank = root_rank
        self._is_done = False

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Called by Keras."""
        if not self._is_done:
            from hpctrain.compat.horovod.tensorflow import broadcast_variables

            broadcast_variables([*self.model.variables, *self.model.optimizer.variables], self._root_rank)
            self._is_done = True


class MetricAverageCallback(keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that averages the metrics over the ranks after each epoch.

    The callbacks that follow it in the list see the averages. All ranks must use the callback.
    """

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Called by Keras."""
        if logs:
            names = sorted(logs)
            means = np.array([float(logs[name]) for name in names])
            operations.all_reduce([means], Reduction(Average, size()), None, global_process_set)
            logs.update(zip(names, means.tolist(), strict=True))


class LearningRateScheduleCallback(keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that sets the learning rate to `initial_lr` times `multiplier`, in a range of epochs.

    Args:
        initial_lr: the learning rate that is multiplied.
        multiplier: a number, or a function of the epoch.
        start_epoch, end_epoch: the range of epochs, without `end_epoch` itself. By default, the range has no end.
        staircase: with False, the function is called for each batch, with a fractional epoch.
        momentum_correction: True raises ValueError, because Keras 3 cannot change the momentum of a compiled optimizer.
        steps_per_epoch: the number of batches in an epoch. Pass it if Keras does not know that number.
    """

    def __init__(
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        momentum_correction: bool = False,
        steps_per_epoch: int | None = None,
    ) -> None:
        super().__init__()
        if momentum_correction:
            raise ValueError("momentum_correction is not supported with Keras 3: omit this argument")
        self._initial_lr = initial_lr
        self._multiplier: Callable[[float], float] = multiplier if callable(multiplier) else lambda _: multiplier
        self._epochs = range(start_epoch, 2**63 if end_epoch is None else end_epoch)
        self._staircase = staircase
        self._given_steps = steps_per_epoch
        self._epoch = 0

    @property
    def steps_per_epoch(self) -> int:
        """Raises ValueError if it is unknown."""
        steps: int | None = self._given_steps or self.params.get("steps")
        if not steps:
            raise ValueError(f"{type(self).__name__}: Keras does not know the length of an epoch: pass steps_per_epoch")
        return steps

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Called by Keras."""
        self._epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Called by Keras."""
        if self._epoch in self._epochs and (batch == 0 or not self._staircase):
            fraction = 0.0 if self._staircase else batch / self.steps_per_epoch
            self.model.optimizer.learning_rate = self._initial_lr * self._multiplier(self._epoch + fraction)


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """A callback that raises the learning rate from `initial_lr / hvd.size()` to `initial_lr` in the first epochs.

    See Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", arXiv:1706.02677 (2017).

    Args:
        initial_lr: the learning rate at the end of the warm-up.
        warmup_epochs: the length of the warm-up.
        momentum_correction: True raises ValueError, because Keras 3 cannot change the momentum of a compiled optimizer.
        steps_per_epoch: the number of batches in an epoch. Pass it if Keras does not know that number.
        verbose: with 1, the callback prints a line at the end of the warm-up.
    """

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        momentum_correction: bool = False,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        def grown(epoch: float) -> float:
            done: float = min(1.0, (epoch + 1 / self.steps_per_epoch) / warmup_epochs)
            return (1 + done * (size() - 1)) / size()

        super().__init__(initial_lr, grown, 0, warmup_epochs, False, momentum_correction, steps_per_epoch)
        self._last_epoch = warmup_epochs - 1 if verbose else None

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Called by Keras."""
        if epoch == self._last_epoch:
            print(f"Epoch {epoch + 1}: the learning rate has grown to {float(self.model.optimizer.learning_rate):g}")


callbacks = SimpleNamespace(
    BroadcastGlobalVariablesCallback=BroadcastGlobalVariablesCallback,
    MetricAverageCallback=MetricAverageCallback,
    LearningRateScheduleCallback=LearningRateScheduleCallback,
    LearningRateWarmupCallback=LearningRateWarmupCallback,
)
"""The same as `hvd.callbacks`."""
