"""The passes of `forward_backward`: `TorchChunks` with the loss function and the random numbers of a user's loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import torch

from hpctrain.assembly.torch_passes import TorchChunks, TorchPass
from hpctrain.data.batch import Batch
from hpctrain.model_parallel.pipeline.torch_keyed_draws import KeyedDraws
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.checks.rehearsed import is_control_run
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in


class LoopChunks(TorchChunks):
    """Implements `Chunks`. In stages, the `epoch` of a batch is the key of its random numbers."""

    @cached_property
    def _draws(self) -> KeyedDraws | None:
        """Without stages layers use torch's generator, as in any loop."""
        if not self._stage or is_control_run():  # keyed dropout would stay on in a control run
            return None
        return KeyedDraws(self._stage.chunks, self._torch_device)

    def has_drawn(self) -> bool:
        """Whether stages have used a key since the last call of this."""
        if self._draws is None:
            return False
        has_drawn, self._draws.has_drawn = self._draws.has_drawn, False
        return has_drawn

    def forward(self, batch: Batch, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """In stages, random numbers are keyed by sample."""
        compute = super().forward
        if self._draws is None:
            return compute(batch, chunk, inputs)

        def of_inputs(given: Any) -> TorchPass:
            return compute(batch, chunk, given) if chunk else compute(replace(batch, inputs=given))

        ids = torch.from_numpy(batch.ids)
        made, draws = self._draws.forward(chunk, batch.epoch, ids, of_inputs, inputs if chunk else batch.inputs)
        made.draws = draws
        self._draws.check_samples(chunk, draws, partial(self._with_one_more, batch, chunk, inputs))
        return made

    def _with_one_more(self, batch: Batch, chunk: int, inputs: torch.Tensor | None) -> None:
        """A pass in which the first sample is there twice."""
        from hpctrain.model_parallel.pipeline.torch_module_chunk import trial_passes
        from hpctrain.model_parallel.pipeline.torch_stage_checks import tolerating_errors

        order = [0, *range(len(batch))]
        with trial_passes(), tolerating_errors():  # the module may need its hooks, or this number of samples
            given, inputs = each_tensor((batch.inputs, inputs), lambda x: x[order] if x.dim() else x)
            super().forward(replace(batch, inputs=given, ids=batch.ids[order]), chunk, inputs)

    def _key_dropout(self, batch: Batch, ids: torch.Tensor) -> None:
        """`KeyedDraws` does this."""

    def _backward(self, forward_pass: TorchPass, gradient: Any, run: Callable[[torch.Tensor], None]) -> Any:
        if forward_pass.draws is None:
            return super()._backward(forward_pass, gradient, run)
        with self._drawing_again(forward_pass):
            return super()._backward(forward_pass, gradient, run)

    def backward_weight(self, forward_pass: TorchPass, is_last: bool = True) -> None:
        """It may compute activations again too."""
        self._key_again(forward_pass)
        with self._drawing_again(forward_pass):
            super().backward_weight(forward_pass, is_last)

    def _drawing_again(self, forward_pass: TorchPass) -> AbstractContextManager[object]:
        draws = forward_pass.draws
        if self._draws and draws and (draws.keys or draws.in_mode):
            return self._draws.repeating(draws)
        return nullcontext()

    def _in_loss(self) -> AbstractContextManager[object]:
        return self._stage.kept.in_loss() if self._stage and self._stage.kept else nullcontext()

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """The zeros of a placeholder are no samples, so the loss function must not see them.

        It gets empty tensors: then the backward pass needs the same weights and layers as on the other ranks.
        """
        if not forward_pass.batch.is_placeholder:
            with self._in_loss():
                return super().loss(forward_pass)
        outputs, loss = forward_pass.result, None
        with suppress(Exception), CountedSamples(count=False):  # functions need not support empty tensors
            (loss,) = self.loss_fn(*each_tensor((outputs, forward_pass.batch.targets), _without_samples))
        if loss is None or not (loss.requires_grad and loss.isfinite()):
            with plain():
                loss = sum(output.sum() for output in tensors_in(outputs))
        forward_pass.result = loss
        return [0.0]


def _without_samples(tensor: torch.Tensor) -> torch.Tensor:
    return tensor[:0] if tensor.dim() else tensor
