"""Forward pass, loss and backward pass of a torch module or of its chunks on this rank, for jobs and own loops."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.arrays.nest import map_arrays
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.loss import Loss
from hpctrain.nn.torch_dropout import KeyedDropout
from hpctrain.parallel.adapters.torch_sync_batch_norm import refuse_training, without_samples
from hpctrain.parallel.messages.payload import NoGradient
from hpctrain.torch_support.torch_autograd import refuse_second_derivative
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

if TYPE_CHECKING:
    from hpctrain.assembly.torch_weight_gradients import WeightGradients, WeightHalf
    from hpctrain.model_parallel.pipeline.torch_keyed_draws import PassDraws
    from hpctrain.model_parallel.pipeline.torch_stage import LoopStage


@dataclass
class TorchPass:
    """One forward pass; autograd keeps its activations.

    Attributes:
        batch: its samples.
        ids: the numbers of its samples for dropout layers, on the host.
        inputs: of any chunk except the first; backward ends there.
        result: the outputs, and after `loss` their summed loss; backward begins there.
        chunk: its number.
        weight_half: after the first half of the backward pass, the second half.
        draws: its random numbers, in the stages of a user's loop.
    """

    batch: Batch
    ids: torch.Tensor
    inputs: torch.Tensor | None
    result: Any
    chunk: int = 0
    weight_half: WeightHalf | None = None
    draws: PassDraws | None = None

    @property
    def outputs(self) -> torch.Tensor:
        """With the dtype in which the layers compute. Raises ModelError if they are not a tensor."""
        if not isinstance(self.result, torch.Tensor):
            raise ModelError(
                f"a part of the model returns a {type(self.result).__name__}, but stages can only send one tensor: "
                "add a module that selects what the next block needs, or use another parallel.cut"
            )
        return self.result.detach()


class _BeginWith(torch.autograd.Function):
    """A number whose backward pass is that of `outputs` with this gradient.

    If a gradient is passed to torch's backward directly, torch first imports a part of its compiler, which takes as
    long as importing torch.
    """

    @staticmethod
    def forward(ctx: Any, outputs: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        ctx.gradient = gradient
        return torch.zeros((), device=outputs.device)  # real, also for complex outputs

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> tuple[torch.Tensor, None]:
        refuse_second_derivative("the gradient that the next stage sends", "differentiate inside a block of the model")
        return ctx.gradient, None


class _Take(torch.autograd.Function):
    """The input of a chunk in a form that its layers may change in place, which autograd forbids for leaf tensors."""

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor) -> torch.Tensor:
        return inputs.detach()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> torch.Tensor:
        return gradient


class TorchChunks:
    """Implements `Chunks`.

    Attributes:
        loss_fn: is called with the outputs of the last chunk, and the targets of the same samples.
        needs_batch_graph: whether gradients pass through the graph that has computed the tensors of a batch. A backward
            pass then keeps that graph if the batch is computed again.
        repeats_batch: whether all batches are, as in a trial that times several steps with one batch.
    """

    joins_samples = needs_batch_graph = repeats_batch = False

    def __init__(
        self,
        model: torch.nn.Module,
        chunks: Mapping[int, Callable[[Any], Any]],
        loss: Loss,
        domain: DomainPart = WHOLE,
        stage: LoopStage | None = None,
    ) -> None:
        """`chunks`: the parts of `model` by their numbers in the whole one; `{0: model}` if it is not cut.

        `domain`: the part of each batch that they take and return. `stage`: in a user's loop with a pipeline.
        """
        self.model = model
        self.loss_fn = loss.function
        self.metrics: Sequence[str] = loss.metrics
        self._stage = stage
        self._weight_gradients: WeightGradients | None = None if stage is None else stage.weight_gradients
        self._num_sums = len(loss.metrics)
        self._chunks = chunks
        self._domain, self._share, self._has_part = domain, domain.share, domain != WHOLE
        self._keyed_ids: torch.Tensor | None = None  # those of the pass for which the dropout layers have their keys
        self._torch_device = next(model.parameters()).device
        self._dropouts = [module for module in model.modules() if isinstance(module, KeyedDropout)]

    def _model_inputs(self, batch: Batch) -> Any:
        """The inputs of a micro-batch, as the model takes them."""
        return batch.inputs

    def _loss_arguments(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Both as `loss_fn` takes them."""
        return outputs, targets

    def _key_dropout(self, batch: Batch, ids: torch.Tensor) -> None:
        for dropout in self._dropouts:
            dropout.key(batch.epoch, ids)

    def _key_again(self, forward_pass: TorchPass) -> None:
        self._key_dropout(forward_pass.batch, forward_pass.ids)
        self._keyed_ids = forward_pass.ids

    def forward(self, batch: Batch, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """Dropout and noise are keyed by sample."""
        ids = torch.from_numpy(batch.ids[self._domain.keyed(len(batch))] if self._has_part else batch.ids)
        self._key_dropout(batch, ids)
        self._keyed_ids = ids
        compute = self._chunks[chunk]
        if self._stage is not None:
            self._stage.begin(chunk, self._model_inputs(batch))
        if inputs is None:
            return TorchPass(batch, ids, None, compute(self._model_inputs(batch)))
        inputs = inputs.detach().requires_grad_(inputs.is_floating_point() or inputs.is_complex())
        return TorchPass(batch, ids, inputs, compute(_Take.apply(inputs)), chunk)  # type: ignore[no-untyped-call,unused-ignore]

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """Returns tensors: on a GPU, backward starts without waiting for them."""
        batch, outputs = forward_pass.batch, forward_pass.result
        targets = batch.targets
        if self._has_part:
            own = self._domain.samples(len(batch))
            if own.start == own.stop:  # other ranks have the samples, and wait for this one in the backward pass
                forward_pass.result = sum(output.sum() for output in tensors_in(outputs))
                return [0.0] * self._num_sums
            targets = map_arrays(targets, itemgetter(own), batch.is_array)
        loss, *others = self.loss_fn(*self._loss_arguments(outputs, targets))
        if self._share < 1:
            loss, *others = (total * self._share for total in (loss, *others))
        forward_pass.result = loss
        return loss.detach(), *others

    def unobserved(self) -> AbstractContextManager[object]:
        """For the statistics of normalisation layers."""
        return without_samples(self.model)

    def backward(self, forward_pass: TorchPass, gradient: Any, is_last: bool = True) -> Any:
        """Uses autograd."""
        if self._weight_gradients:
            self._weight_gradients.add_in_place = not is_last
        if self.needs_batch_graph and (forward_pass.batch.is_placeholder or self.repeats_batch):
            return self._backward(forward_pass, gradient, partial(torch.autograd.backward, retain_graph=True))
        return self._backward(forward_pass, gradient, torch.autograd.backward)

    def prepare_backward(self, num_passes: int, in_halves: bool) -> None:
        """From now on large layers, with halves all layers, compute the gradients of their weights themselves."""
        from hpctrain.assembly.torch_weight_gradients import WeightGradients

        if num_passes > 1 or in_halves:
            refuse_training(self.model, "it is divided into micro-batches: use training.accumulate=1, or GroupNorm")
            self._weight_gradients = WeightGradients(self.model, in_halves)

    def backward_input(self, forward_pass: TorchPass, gradient: Any) -> Any:
        """The layers save the data for the second half."""

        def first_half(result: torch.Tensor) -> None:
            assert self._weight_gradients
            forward_pass.weight_half = self._weight_gradients.backward_input(result, forward_pass.inputs)

        return self._backward(forward_pass, gradient, first_half)

    def backward_weight(self, forward_pass: TorchPass, is_last: bool = True) -> None:
        """Uses the saved data."""
        if self._weight_gradients:
            self._weight_gradients.add_in_place = not is_last
        if forward_pass.weight_half is not None:
            forward_pass.weight_half.backward()

    def _backward(self, forward_pass: TorchPass, gradient: Any, run: Callable[[torch.Tensor], None]) -> Any:
        """Blocks that compute their activations again drop the same elements, whatever passes came in between.

        In a job, raises ModelError if the previous chunks would get no gradient.
        """
        if forward_pass.ids is not self._keyed_ids:
            self._key_again(forward_pass)
        if gradient is not None and not isinstance(gradient, torch.Tensor):
            if not forward_pass.result.requires_grad:
                raise ModelError(
                    "the loss does not depend on the weights of the model: compute it from floating-point outputs, not "
                    "from the result of a comparison, argmax() or detach()"
                )
            run(forward_pass.result * gradient)
        elif gradient is not None and forward_pass.result.requires_grad:
            run(_BeginWith.apply(forward_pass.result, gradient))  # type: ignore[no-untyped-call,unused-ignore]
        inputs = forward_pass.inputs
        if inputs is None:
            return None
        if inputs.requires_grad and inputs.grad is None and self._trains_before(forward_pass.chunk):
            if self._stage and self._stage.chunks[forward_pass.chunk].may_detach:
                return NoGradient(inputs.detach())
            raise ModelError(
                "a part of the model returns no gradient to the previous one, which would not be trained: look for "
                "detach() and for checkpoints with use_reentrant=True, or use parallel.pipeline=1"
            )
        return torch.zeros_like(inputs) if inputs.grad is None else inputs.grad  # tokens have no gradient

    def _trains_before(self, chunk: int) -> bool:
        return self._stage is None or self._stage.trains_before(chunk)

    def empty(self, shape: tuple[int, ...], dtype: str) -> torch.Tensor:
        """Allocated on the device of the model."""
        return torch.empty(shape, dtype=getattr(torch, dtype), device=self._torch_device)
