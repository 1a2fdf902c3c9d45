"""`ReplayableEngine`: a built-in model on a GPU, whose training steps all make the same calls to that GPU.

A CUDA graph repeats recorded kernels with their recorded arguments. So whatever changes from step to step lies in
tensors with fixed addresses. The host writes these before the passes and before the update, and never in between:

    host:  batch, scales, seed                        rates
    GPU:                       passes, sums -> (wait)       clipping, update

Steps that are not replayed use this body too. A rate in a tensor rounds differently from a Python number, so a second
body would break exact resumes. `job/cuda_graph.py` says which jobs have this engine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpctrain.assembly.torch_passes import TorchPass
from hpctrain.data.batch import Batch
from hpctrain.nn.loss import Loss
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.train.engines.engine import ComputeBatch
from hpctrain.train.engines.torch_engine import TorchEngine


class FixedBuffers:
    """Named tensors on a device, which keep their addresses."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._tensors: dict[str, torch.Tensor] = {}

    def write_number(self, name: str, value: float) -> torch.Tensor:
        """Return the 0-D float32 tensor of this name, with this value."""
        if name not in self._tensors:
            self._tensors[name] = torch.empty((), dtype=torch.float32, device=self._device)
        return self._tensors[name].fill_(value)

    def write_rows(self, name: str, rows: torch.Tensor) -> torch.Tensor:
        """Return a copy of `rows` at the start of the tensor of this name. That moves only if it is too short."""
        if name not in self._tensors or len(self._tensors[name]) < len(rows):
            self._tensors[name] = torch.empty_like(rows)
        return self._tensors[name][: len(rows)].copy_(rows)


class ReplayableEngine(TorchEngine):
    """For one micro-batch on plain replicas, with a fused optimizer. Evaluations are those of `TorchEngine`."""

    def __init__(
        self, model: torch.nn.Module, synchronizer: Synchronizer, *, loss: Loss, inputs: torch.dtype, seed: int
    ) -> None:
        super().__init__(model, *synchronizer.optimizers, loss=loss, inputs=inputs)
        self._plan, self._norm, self._seed = synchronizer.plan, synchronizer.norm, seed
        self._fixed = FixedBuffers(self._torch_device)
        # Views of the fixed buffers, only during the passes of a training step.
        self._inputs: torch.Tensor | None = None
        self._targets: torch.Tensor | None = None
        self._scale: torch.Tensor | None = None

    def around_passes(self, passes: Callable[[], None], *, trains: bool) -> ComputeBatch:
        """Before the passes of a training step, write what they read."""
        if not trains:
            return super().around_passes(passes, trains=False)
        generator = torch.cuda.default_generators[self._torch_device.index]

        def compute(batch: Batch, micro_batches: Sequence[Batch]) -> None:
            self._write_scales(batch)
            if len(batch):
                self._inputs = self._fixed.write_rows("inputs", self._model_inputs(batch))
                self._targets = self._fixed.write_rows("targets", self._to_device(batch.targets))
            # Dropout and noise draw from the generator, which a capture forbids to seed. So it is seeded here, once.
            for layer in self._dropouts:
                layer.follow(None, None)
            state = generator.get_state()
            generator.manual_seed(hash((self._seed, batch.epoch, *batch.ids.tolist())))
            try:
                passes()
            finally:
                generator.set_state(state)
                self._inputs = self._targets = self._scale = None

        return compute

    def _write_scales(self, batch: Batch) -> None:
        precision, write = self._plan.precision, self._fixed.write_number
        # Gradients are averaged over ranks: with this factor, the mean over ranks is the mean over samples.
        self._scale = write("scale", precision.loss_scale * self._plan.world.size / max(batch.global_size, 1))
        if precision.scales:
            self._norm.loss_scale_on_device = write("loss scale", precision.loss_scale)
        if self.class_weights:
            self.class_weights.scale = write("class weights", self.class_weights.scale)
        self._norm.is_wanted = True  # or logged steps would have further kernels

    def _key_dropout(self, batch: Batch, ids: torch.Tensor) -> None:
        if self._inputs is None:
            super()._key_dropout(batch, ids)

    def _model_inputs(self, batch: Batch) -> Any:
        return super()._model_inputs(batch) if self._inputs is None else self._inputs

    def _loss_arguments(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        return super()._loss_arguments(outputs, targets if self._targets is None else self._targets)

    def backward(self, forward_pass: TorchPass, gradient: torch.Tensor | float, is_last: bool = True) -> None:
        """The scale of the loss comes from its buffer, which has the value of `gradient`."""
        assert self._scale is not None
        for layer in self._experts:
            layer.loss_scale = self._scale
        torch.autograd.backward(forward_pass.result * self._scale)

    def step(self, learning_rate: float) -> None:
        """The groups of the optimizer have tensors as rates only during the update: checkpoints store numbers."""
        groups = self.optimizer.param_groups
        rates = [learning_rate * group.get("lr_factor", 1.0) for group in groups]
        for number, (group, rate) in enumerate(zip(groups, rates, strict=True)):
            group["lr"] = self._fixed.write_number(f"rate {number}", rate)
        try:
            self.optimizer.step()
        finally:
            for group, rate in zip(groups, rates, strict=True):
                group["lr"] = rate
