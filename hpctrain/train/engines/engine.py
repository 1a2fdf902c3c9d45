"""The engine: the interface to a model and its optimizer, independent of the library that computes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from hpctrain.assembly.chunks import Chunks
from hpctrain.base.composing import idle
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.train.batch_norm import BatchNormChoice
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task

ComputeBatch = Callable[[Batch, Sequence[Batch]], None]
"""Makes the passes of a batch, which has these micro-batches. With reproducible sums, a rank may have none."""


class KeptBuffers(Protocol):
    """What forward passes change in a model, such as running statistics."""

    def take(self) -> None:
        """Save it."""

    def put_back(self) -> None:
        """Restore it."""


class EngineDefaults(Protocol):
    """The part of `Engine` that only some engines override.

    Attributes:
        terms: the names of the terms of its loss.
        levers, batch_norm: for the header.
        class_weights: see `Loss`.
        buffers: None if the model can have none.
    """

    terms: Sequence[str] = ()
    levers: str = ""
    batch_norm: BatchNormChoice = BatchNormChoice()
    class_weights: Any = None
    buffers: KeptBuffers | None = None

    @property
    def task(self) -> Task | None:
        """The task whose model this is; None for a built-in model."""
        return None

    def around_passes(self, passes: Callable[[], None], *, trains: bool) -> ComputeBatch:
        """Add what the engine does before and after all `passes` of a batch.

        All ranks of a replica call the result; if it `trains`, all that step together.
        """
        return lambda batch, micro_batches: passes()

    def predicting(self) -> AbstractContextManager[None]:
        """Context in which the outputs of a pass are predictions, also if those of an evaluation are losses."""
        return nullcontext()

    @idle
    def flags(self) -> list[bool]:
        """After the passes of a step: what all ranks must learn of each other before the update. As many on each."""
        return []

    def settle(self, sums: Sequence[float]) -> bool:
        """Take the sums of `flags` over all ranks; returns whether gradients were added. All ranks."""
        return False


class Engine(Chunks, EngineDefaults, Protocol):
    """What a job needs besides the passes of `Chunks`: the model, its optimizer and their device.

    If the engine holds only some chunks, `model` has only their blocks, with their names in the whole model.
    """

    model: Any
    optimizer: Any

    @property
    def module(self) -> Any:
        """What callbacks get: `model`, or for a task the whole one."""

    @property
    def device(self) -> str:
        """A description of the device, e.g. "cpu"."""

    def sample_outputs(self, forward_pass: Any, axes: Mapping[str, Group]) -> SampleOutputs | None:
        """The whole outputs of a pass of the last chunk, before its `loss`; None if other ranks get them all.

        All ranks of the last stage of a replica. `axes` are those of the plan.
        """

    def means(self, sums: MetricSums) -> dict[str, float]:
        """The figures to report for these sums of its `metrics`."""

    def prepare_backward(self, num_passes: int, in_halves: bool) -> None:
        """Prepare for steps with this number of backward passes. Applies to later forward passes.

        Raises ModelError if halves of backward passes are requested and the model does not support them.
        """

    def evaluating(self) -> AbstractContextManager[None]:
        """Context for the batches of an evaluation, in which the model computes without dropout."""

    def zero_grad(self) -> None:
        """Delete the gradients."""

    def step(self, learning_rate: float) -> None:
        """Update the weights; this includes the communication of gradients and weights."""


class TimedEngine(Engine, Protocol):
    """One whose blocks can be measured, such as that of a built-in task."""

    @property
    def num_weights(self) -> int:
        """Number of trained weights."""

    def saved_bytes(self, forward: Callable[[], Any]) -> int:
        """Bytes that the forward pass made by this function keeps for its backward pass, without weights."""
