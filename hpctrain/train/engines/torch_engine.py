"""The torch engine: a built-in model with a torch optimizer, on the CPU or a GPU."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.arrays.nest import map_arrays
from hpctrain.assembly.torch_passes import TorchChunks, TorchPass
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.loss import Loss
from hpctrain.nn.torch_experts import Experts
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.run.device import describe_device
from hpctrain.torch_support.torch_autograd import clear_gradients
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor
from hpctrain.torch_support.tracing.torch_snapshot import BufferSnapshot
from hpctrain.train.engines.build_loss import reported
from hpctrain.train.engines.engine import EngineDefaults
from hpctrain.train.engines.torch_batch_buffers import input_tensor
from hpctrain.train.outputs import SampleOutputs, join_outputs


class TorchEngine(TorchChunks, EngineDefaults):
    """Implements `TimedEngine`. Batches are copied to the device of the model."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        loss: Loss,
        inputs: torch.dtype = torch.float32,
        chunks: Mapping[int, torch.nn.Module] | None = None,
        domain: DomainPart = WHOLE,
        has_split_classes: bool = False,
    ) -> None:
        """32-bit real inputs are converted to the dtype `inputs` for the model; its outputs are converted back for the
        loss.

        `chunks`: if the model is cut, the parts of `model` by their numbers in the whole one. `domain`: the part of
        each batch that the model takes and returns.
        """
        compute = {
            number: chunk if number else partial(call_with, chunk) for number, chunk in (chunks or {0: model}).items()
        }
        super().__init__(model, compute, loss, domain)
        self.optimizer = optimizer
        self._has_split_classes = has_split_classes
        self._input_dtype = inputs
        self.class_weights, self._check_targets = loss.class_weights, loss.check_targets
        self._experts = [module for module in model.modules() if isinstance(module, Experts)]
        if self._experts:
            self.metrics = *self.metrics, "dropped_tokens"
        self.buffers = BufferSnapshot(model)

    @property
    def device(self) -> str:
        """E.g. "cpu" or "cuda:0 (NVIDIA H100)"."""
        return describe_device(self._torch_device)

    @property
    def module(self) -> Any:
        """The blocks of this rank."""
        return self.model

    def sample_outputs(self, forward_pass: TorchPass, axes: Mapping[str, Group]) -> SampleOutputs | None:
        """See `Engine`."""
        return join_outputs(
            forward_pass.result, forward_pass.batch, axes, self._domain, has_split_classes=self._has_split_classes
        )

    def means(self, sums: MetricSums) -> dict[str, float]:
        """Over samples."""
        return reported(sums.means())

    @property
    def num_weights(self) -> int:
        """Number of trained weights."""
        return sum(parameter.numel() for parameter in self.model.parameters() if parameter.requires_grad)

    def _model_inputs(self, batch: Batch) -> Any:
        def convert(array: Any) -> torch.Tensor:
            tensor = self._to_device(array)
            return tensor.to(self._input_dtype) if tensor.dtype == torch.float32 else tensor

        return map_arrays(batch.inputs, convert)

    def _loss_arguments(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        outputs = each_tensor(outputs, lambda tensor: tensor.float() if tensor.itemsize == 2 else tensor)
        return outputs, map_arrays(targets, self._to_device)

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """With experts, also their dropped tokens."""
        if self._check_targets:
            self._check_targets(forward_pass.batch.targets)
        sums = super().loss(forward_pass)
        return [*sums, torch.stack([layer.dropped for layer in self._experts]).mean()] if self._experts else sums

    def backward(self, forward_pass: TorchPass, gradient: torch.Tensor | float, is_last: bool = True) -> Any:
        """Uses autograd. After a loss, `gradient` is its scale."""
        for layer in self._experts:
            layer.loss_scale = 0.0 if isinstance(gradient, torch.Tensor) else gradient  # for a single block
        return super().backward(forward_pass, gradient, is_last)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Computes without an autograd graph."""
        self.model.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            self.model.train()

    def saved_bytes(self, forward: Callable[[], Any]) -> int:
        """The size of the memory of all tensors that autograd keeps."""
        kept: dict[int, int] = {}

        def note(tensor: torch.Tensor) -> torch.Tensor:
            memory = tensor.untyped_storage()
            kept[memory.data_ptr()] = memory.nbytes()
            return tensor.detach()  # an output would refer to its own node, and the model would never be freed

        with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
            forward()
        for parameter in self.model.parameters():
            kept.pop(parameter.untyped_storage().data_ptr(), None)
        return sum(kept.values())

    def _to_device(self, array: np.ndarray | torch.Tensor) -> torch.Tensor:
        return to_device(input_tensor(array, self._torch_device), self._torch_device)

    def zero_grad(self) -> None:
        """Delete the gradients."""
        clear_gradients(self.optimizer)

    def step(self, learning_rate: float) -> None:
        """Update the weights."""
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_factor", 1.0)
        self.optimizer.step()
