"""The engine for models of `hpctrain.nn`, on NumPy or CuPy, without torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.arrays.nest import arrays_in
from hpctrain.assembly.nn_passes import BufferCopies, NnChunks, NnPass
from hpctrain.base.composing import within
from hpctrain.collectives.group import Group
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.loss import Loss
from hpctrain.nn.module import Module
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.train.engines.build_loss import reported
from hpctrain.train.engines.engine import ComputeBatch, EngineDefaults
from hpctrain.train.outputs import SampleOutputs, join_outputs


class NnEngine(NnChunks, EngineDefaults):
    """Implements `TimedEngine` with `hpctrain.nn` and `hpctrain.optim`; `xp` is their library."""

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        xp: Any,
        *,
        loss: Loss,
        chunks: Mapping[int, Module] | None = None,
        domain: DomainPart = WHOLE,
        has_split_classes: bool = False,
    ) -> None:
        """See `NnChunks`."""
        super().__init__(model, xp, loss, chunks, domain)
        self.optimizer = optimizer
        self.class_weights = loss.class_weights
        self._has_split_classes = has_split_classes
        if (buffers := BufferCopies(model)).arrays:
            self.buffers = buffers
        model.train()

    def around_passes(self, passes: Callable[[], None], *, trains: bool) -> ComputeBatch:
        """BatchNorm layers may use the samples of all replicas."""
        if trains and self.norm_replicas:
            passes = within(self.norm_replicas.step, passes)
        return super().around_passes(passes, trains=trains)

    @property
    def device(self) -> str:
        """E.g. "cpu" or "cuda:0"."""
        if self._xp is np:
            return "cpu"
        return f"cuda:{self._xp.cuda.runtime.getDevice()}"

    @property
    def module(self) -> Any:
        """The blocks of this rank."""
        return self.model

    def sample_outputs(self, forward_pass: NnPass, axes: Mapping[str, Group]) -> SampleOutputs | None:
        """See `Engine`."""
        return join_outputs(
            forward_pass.outputs, forward_pass.batch, axes, self._domain, has_split_classes=self._has_split_classes
        )

    def means(self, sums: MetricSums) -> dict[str, float]:
        """Over samples."""
        return reported(sums.means())

    @property
    def num_weights(self) -> int:
        """Number of trained weights."""
        return sum(parameter.value.size for _, parameter in self.model.named_parameters())

    def prepare_backward(self, num_passes: int, in_halves: bool) -> None:
        """Does nothing: these layers need no preparation."""

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switches dropout layers off."""
        self.model.eval()
        try:
            yield
        finally:
            self.model.train()

    def saved_bytes(self, forward: Callable[[], Any]) -> int:
        """The size of the arrays that layers have saved."""
        saved = arrays_in(forward().saved, lambda value: hasattr(value, "nbytes"))
        owners = [array if array.base is None else array.base for array in saved]
        return sum(owner.nbytes for owner in {id(owner): owner for owner in owners}.values())

    def zero_grad(self) -> None:
        """Set the gradients to 0."""
        self.optimizer.zero_grad()

    def step(self, learning_rate: float) -> None:
        """Update the weights."""
        self.optimizer.lr = learning_rate
        self.optimizer.step()
