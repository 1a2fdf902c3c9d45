"""The passes of a model of `hpctrain.nn`, on NumPy or CuPy: for jobs and for `forward_backward`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from hpctrain.arrays.nest import map_arrays
from hpctrain.data.batch import Batch
from hpctrain.data.stored_inputs import StoredInputs
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.batch_norm import NormRanks
from hpctrain.nn.dropout import Dropout
from hpctrain.nn.experts import Experts
from hpctrain.nn.loss import Loss
from hpctrain.nn.module import Module


@dataclass
class NnPass:
    """One forward pass.

    Attributes:
        batch: its samples.
        chunk: of the model.
        outputs: in the memory layout of the last layer.
        saved: data that the layers keep for backward.
        loss_gradient: gradient of the summed loss with respect to the outputs, once it is computed.
        kept: after the first half of the backward pass, the data that the second half needs.
    """

    batch: Batch
    chunk: int
    outputs: Any
    saved: Any
    loss_gradient: Any = None
    kept: Any = None


class BufferCopies:
    """The buffers of a model before some passes, to undo what these have changed."""

    def __init__(self, model: Module) -> None:
        self.arrays = [array for _, array in model.named_buffers()]

    def take(self) -> None:
        """Copy them."""
        self._copies = [array.copy() for array in self.arrays]

    def put_back(self) -> None:
        """Restore them."""
        for array, copy in zip(self.arrays, self._copies, strict=True):
            array[...] = copy


class NnChunks:
    """Implements `Chunks`; `xp` is the library of the model.

    Attributes:
        norm_replicas: set it if BatchNorm layers use the samples of all replicas.
    """

    joins_samples = False
    norm_replicas: NormRanks | None = None
    _undone: BufferCopies | None = None

    def __init__(
        self, model: Any, xp: Any, loss: Loss, chunks: Mapping[int, Module] | None = None, domain: DomainPart = WHOLE
    ) -> None:
        """`chunks`: if the model is cut, the parts of `model` by their numbers in the whole one.

        `domain`: the part of each batch that the model takes and returns.
        """
        self.model = model
        self._xp, self._loss = xp, loss
        self._domain, self._share, self._has_part = domain, domain.share, domain != WHOLE
        self._chunks = chunks or {0: model}
        self._experts = [module for module in model.modules() if isinstance(module, Experts)]
        self._dropouts = [module for module in model.modules() if isinstance(module, Dropout)]
        self.metrics: Sequence[str] = (*loss.metrics, *(["dropped_tokens"] if self._experts else []))

    def forward(self, batch: Batch, chunk: int = 0, inputs: Any = None) -> NnPass:
        """Dropout and noise are keyed by sample."""
        ids = batch.ids[self._domain.samples(len(batch))] if self._has_part else batch.ids
        for dropout in self._dropouts:
            dropout.key(batch.epoch, ids)
        if inputs is None:
            inputs = map_arrays(batch.inputs, self._to_device)
        if self._undone:
            self._undone.take()
        outputs, saved = self._chunks[chunk].forward_pass(inputs)
        if self._undone:
            self._undone.put_back()
        return NnPass(batch, chunk, outputs, saved)

    def _to_device(self, array: Any) -> Any:
        if isinstance(array, StoredInputs):
            return array.on_device(self._xp.asarray, lambda values, dtype: values.astype(dtype, copy=False))
        return self._xp.asarray(array)

    @contextmanager
    def unobserved(self) -> Iterator[None]:
        """Its forward passes leave the buffers as they were. A backward pass may end with their average."""
        replicas, self._undone = self.norm_replicas, BufferCopies(self.model)
        if replicas:
            replicas.has_samples = False
        try:
            yield
        finally:
            self._undone = None
            if replicas:
                replicas.has_samples = True

    def loss(self, forward_pass: NnPass) -> Sequence[Any]:
        """Also computes its gradient."""
        targets = forward_pass.batch.targets
        if self._loss.check_targets:
            self._loss.check_targets(targets)
        if self._has_part:
            targets = map_arrays(targets, itemgetter(self._domain.samples(len(forward_pass.batch))))
        targets = map_arrays(targets, self._xp.asarray)
        loss, forward_pass.loss_gradient, *others = self._loss.function(self._xp, forward_pass.outputs, targets)
        sums = [loss, *others][: len(self._loss.metrics)]
        if self._share != 1:
            forward_pass.loss_gradient *= self._share
            sums = [metric * self._share for metric in sums]
        dropped = [sum(layer.dropped for layer in self._experts) / len(self._experts)] if self._experts else []
        return [*sums, *dropped]

    def backward(self, forward_pass: NnPass, gradient: Any, is_last: bool = True) -> Any:
        """Calls the backward passes of the layers."""
        for layer in self._experts:
            layer.loss_scale = 0.0 if forward_pass.loss_gradient is None else gradient  # a single block has no loss
        return self._chunks[forward_pass.chunk].backward_pass(_of_outputs(forward_pass, gradient), forward_pass.saved)

    def backward_input(self, forward_pass: NnPass, gradient: Any) -> Any:
        """Frees the data that only this half needs."""
        input_gradient, forward_pass.kept = self._chunks[forward_pass.chunk].backward_input(
            _of_outputs(forward_pass, gradient), forward_pass.saved
        )
        forward_pass.saved = None
        return input_gradient

    def backward_weight(self, forward_pass: NnPass, is_last: bool = True) -> None:
        """For all layers of the chunk."""
        self._chunks[forward_pass.chunk].backward_weight(forward_pass.kept)

    def empty(self, shape: tuple[int, ...], dtype: str) -> Any:
        """Allocated on the current device."""
        return self._xp.empty(shape, dtype)


def _of_outputs(forward_pass: NnPass, gradient: Any) -> Any:
    """The gradient with which backward begins: after a loss, `gradient` is its scale."""
    if forward_pass.loss_gradient is None:
        return gradient
    forward_pass.loss_gradient *= gradient
    return forward_pass.loss_gradient
