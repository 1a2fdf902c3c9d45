"""The torch engine: any torch module with any torch optimizer, on the CPU or a GPU."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from hpctrain.data.batch import Batch
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.models.torch_outputs import check_outputs
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.torch_experts import Experts
from hpctrain.parallel.pipeline.torch_passes import TorchChunks, TorchPass
from hpctrain.parallel.tensor.torch_split_classes import split_cross_entropy
from hpctrain.tracing.torch_snapshot import BufferSnapshot

Loss = Callable[[torch.Tensor, torch.Tensor], tuple[torch.Tensor, ...]]
"""From outputs and targets to the sum of each metric over the samples, as tensors with one number; the loss is first.
"""


def cross_entropy(
    outputs: torch.Tensor, targets: torch.Tensor, label_smoothing: float = 0.0
) -> tuple[torch.Tensor, torch.Tensor]:
    """Summed loss and number of correct predictions, for outputs (n, classes) or (n, positions, classes).

    Targets are int64 class numbers, (n,) or (n, positions).
    """
    classes = outputs.shape[-1]
    positions = targets.numel() // max(len(targets), 1) or 1
    flat, wanted = outputs.reshape(-1, classes), targets.reshape(-1)
    summed = torch.nn.functional.cross_entropy(flat, wanted, reduction="sum", label_smoothing=label_smoothing)
    loss = summed / positions
    num_right = (flat.detach().argmax(1) == wanted).sum(dtype=torch.float64)
    return loss, num_right if positions == 1 else num_right / positions


def mean_squared_error(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor]:
    """Sum over samples of the squared error, averaged over the outputs of a sample; no prediction counts as correct.

    Targets are real numbers, (n, outputs), and outputs have as many elements.
    """
    return (((outputs.reshape(targets.shape) - targets) ** 2).mean(tuple(range(1, targets.ndim))).sum(),)


def reconstruction(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """`hpctrain.nn.loss.reconstruction`, without the gradient."""
    difference, wanted = outputs.detach().reshape(targets.shape) - targets, targets.norm(dim=1)
    return *mean_squared_error(outputs, targets), (difference.norm(dim=1) / (wanted + (wanted == 0))).sum()


def adversarial(outputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """`hpctrain.nn.loss.adversarial`, without the gradient."""
    num_classes = (outputs.shape[1] - 3) // 2
    real, drawn, for_generator = outputs[:, 0], outputs[:, 1], outputs[:, 2]
    of_real, of_drawn = outputs[:, 3 : 3 + num_classes], outputs[:, 3 + num_classes :]
    generator_loss = -torch.nn.functional.logsigmoid(for_generator).sum()
    discriminator_loss = -torch.nn.functional.logsigmoid(torch.cat([real, -drawn])).sum()
    loss, num_right = cross_entropy(of_real, targets)
    num_as_asked = (of_drawn.detach().argmax(1) == targets).sum()
    return loss + discriminator_loss + generator_loss, num_as_asked, num_right, generator_loss.detach()


LOSSES: Mapping[str, tuple[Loss, Sequence[str]]] = {
    "adversarial": (adversarial, ("loss", "accuracy", "classifier_accuracy", "generator_loss")),
    "cross_entropy": (cross_entropy, ("loss", "accuracy")),
    "mse": (mean_squared_error, ("loss",)),
    "reconstruction": (reconstruction, ("loss", "reconstruction_error")),
}
"""Loss functions with the names of their metrics."""


class TorchEngine(TorchChunks):
    """Implements `Engine`."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        loss: str,
        seed: int,
        inputs: torch.dtype = torch.float32,
        chunks: Mapping[int, torch.nn.Module] | None = None,
        domain: DomainPart = WHOLE,
        classes: SplitClasses | None = None,
        num_classes: int | None = None,
        is_own: bool = False,
        label_smoothing: float = 0.0,
    ) -> None:
        """32-bit real inputs are converted to the dtype `inputs` for the model; its outputs are converted back for the
        loss.

        `chunks`: if the model is cut, the parts of `model` by their numbers in the whole one. `domain`: the part of
        each batch that the model takes and returns. `classes`: see `models.blocks.Stage`; only for cross-entropy.
        `is_own`: it is a user's own model, whose first outputs are checked; `num_classes`: number of classes, if any.
        `label_smoothing`: only for cross-entropy.
        """
        super().__init__(model.train(), chunks or {0: model}, domain)
        self._inputs = inputs
        self.optimizer = optimizer
        self._loss, metrics = LOSSES[loss]
        self._experts = [module for module in model.modules() if isinstance(module, Experts)]
        self.metrics: Sequence[str] = (*metrics, *(["dropped_tokens"] if self._experts else []))
        if classes and loss == "cross_entropy":
            self._loss = partial(split_cross_entropy, classes=classes, label_smoothing=label_smoothing)
        elif label_smoothing:
            self._loss = partial(cross_entropy, label_smoothing=label_smoothing)
        self._buffers = BufferSnapshot(model)
        self._seed = seed
        self._unchecked, self._num_classes = is_own, num_classes

    @property
    def device(self) -> str:
        """E.g. "cpu" or "cuda:0 (NVIDIA H100)"."""
        if self._torch_device.type == "cuda":
            return f"{self._torch_device} ({torch.cuda.get_device_name(self._torch_device)})"
        return str(self._torch_device)

    @property
    def num_weights(self) -> int:
        """Number of trained weights."""
        return sum(parameter.numel() for parameter in self.model.parameters() if parameter.requires_grad)

    def forward(self, batch: Batch, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """Random layers of the user's model except dropout are keyed by their first sample."""
        if self.model.training:
            self._seed_other_layers(hash((self._seed, batch.epoch, int(batch.ids[0]))))
        return super().forward(batch, chunk, inputs)

    def _seed_other_layers(self, seed: int) -> None:
        """Same as torch.manual_seed, but without the traceback that it saves for each kind of device, which takes 270
        us.
        """
        torch.default_generator.manual_seed(seed)
        if self._torch_device.type == "cuda":
            torch.cuda.manual_seed(seed)

    def first_inputs(self, batch: Batch) -> torch.Tensor:
        """On the device, with the dtype that the layers take."""
        inputs = self._to_device(batch.inputs)
        return inputs.to(self._inputs) if inputs.dtype == torch.float32 else inputs

    def loss(self, its: TorchPass) -> Sequence[torch.Tensor]:
        """Returns tensors: on a GPU, backward starts without waiting for them."""
        targets = self._to_device(its.batch.targets[self._domain.samples(len(its.batch))])
        if self._unchecked and len(targets):
            check_outputs(its.result, targets, self._num_classes)
            self._unchecked = False
        outputs = its.result.float() if its.result.itemsize == 2 else its.result
        its.result, *others = self._loss(outputs, targets)
        if self._domain.share < 1:
            its.result, *others = (metric * self._domain.share for metric in (its.result, *others))
        dropped = [torch.stack([layer.dropped for layer in self._experts]).mean()] if self._experts else []
        return its.result.detach(), *others, *dropped

    def backward(self, its: TorchPass, gradient: torch.Tensor | float, is_last: bool = True) -> torch.Tensor | None:
        """Uses autograd. After a loss, `gradient` is its scale."""
        for layer in self._experts:
            layer.loss_scale = 0.0 if isinstance(gradient, torch.Tensor) else gradient  # for a single block
        return super().backward(its, gradient, is_last)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Computes without an autograd graph."""
        self.model.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            self.model.train()

    def keep_buffers(self) -> Callable[[], None]:
        """For the buffers of all modules."""
        self._buffers.take()
        return self._buffers.put_back

    def saved_bytes(self, forward: Callable[[], Any]) -> int:
        """The size of the memory of all tensors that autograd keeps."""
        kept: dict[int, int] = {}

        def note(tensor: torch.Tensor) -> torch.Tensor:
            memory = tensor.untyped_storage()
            kept[memory.data_ptr()] = memory.nbytes()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
            forward()
        for parameter in self.model.parameters():
            kept.pop(parameter.untyped_storage().data_ptr(), None)
        return sum(kept.values())

    def _to_device(self, array: np.ndarray) -> torch.Tensor:
        """A copy at an aligned address, because the address can change the last bits of a product."""
        return torch.from_numpy(array).to(self._torch_device, copy=True)

    def zero_grad(self) -> None:
        """Delete the gradients."""
        self.optimizer.zero_grad()

    def step(self, learning_rate: float) -> None:
        """Update the weights."""
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_factor", 1.0)
        self.optimizer.step()
