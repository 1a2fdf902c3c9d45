"""Forward and backward passes through a torch module, or through its chunks on this rank; each pass is an object."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.modules.batchnorm import _NormBase

from hpctrain.errors import ModelError
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.nn.torch_dropout import KeyedDropout, key_dropout

if TYPE_CHECKING:
    from hpctrain.parallel.pipeline.torch_weight_gradients import WeightGradients, WeightHalf


@dataclass
class TorchPass:
    """One forward pass; autograd keeps its activations.

    Attributes:
        batch: its samples.
        ids: the numbers of its samples for dropout layers, on the device.
        inputs: of any chunk except the first; backward ends there.
        result: the outputs, and after `loss` their summed loss; backward begins there.
        weight_half: after the first half of the backward pass, the second half.
    """

    batch: Any
    ids: torch.Tensor
    inputs: torch.Tensor | None
    result: torch.Tensor
    weight_half: WeightHalf | None = None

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
    """Implements `Chunks` except for the loss."""

    def __init__(
        self,
        model: torch.nn.Module,
        chunks: Mapping[int, Callable[[torch.Tensor], torch.Tensor]],
        domain: DomainPart = WHOLE,
    ) -> None:
        """`chunks`: the parts of `model` by their numbers in the whole one; `{0: model}` if it is not cut.

        `domain`: the part of each batch that they take and return.
        """
        self._domain = domain
        self.model = model
        self._chunks = chunks
        self._weight_gradients: WeightGradients | None = None
        self._torch_device = next(model.parameters()).device
        self._dropouts = torch.nn.ModuleList(module for module in model.modules() if isinstance(module, KeyedDropout))

    def first_inputs(self, batch: Any) -> torch.Tensor:
        """The inputs of the first chunk for a micro-batch."""
        inputs: torch.Tensor = batch.inputs
        return inputs

    def forward(self, batch: Any, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """Dropout and noise are keyed by sample."""
        ids = torch.from_numpy(batch.ids[self._domain.keyed(len(batch))]).to(self._torch_device)
        key_dropout(self._dropouts, batch.epoch, ids)
        if inputs is None:
            return TorchPass(batch, ids, None, self._chunks[chunk](self.first_inputs(batch)))
        inputs = inputs.detach().requires_grad_(inputs.is_floating_point() or inputs.is_complex())
        return TorchPass(batch, ids, inputs, self._chunks[chunk](_Take.apply(inputs)))  # type: ignore[no-untyped-call]

    @contextmanager
    def unobserved(self) -> Iterator[None]:
        """For the statistics of normalisation layers."""
        norms = (module for module in self.model.modules() if isinstance(module, _NormBase))
        buffers = [(its.data, its.clone()) for module in norms for its in module.buffers()]
        try:
            yield
        finally:
            for now, before in buffers:
                now.copy_(before)  # through `data`: autograd has kept them too, but does not use them

    def backward(self, its: TorchPass, gradient: torch.Tensor | float, is_last: bool = True) -> torch.Tensor | None:
        """Uses autograd."""
        self._add_in_place(not is_last)
        return self._backward(its, gradient, torch.autograd.backward)

    def prepare_backward(self, num_passes: int, in_halves: bool) -> None:
        """From now on large layers, with halves all layers, compute the gradients of their weights themselves."""
        from hpctrain.parallel.pipeline.torch_weight_gradients import WeightGradients

        if num_passes > 1 or in_halves:
            self._weight_gradients = WeightGradients(self.model, in_halves)

    def _add_in_place(self, may: bool) -> None:
        if self._weight_gradients:
            self._weight_gradients.add_in_place = may

    def backward_input(self, its: TorchPass, gradient: torch.Tensor | float) -> torch.Tensor | None:
        """The layers save the data for the second half."""

        def first_half(result: torch.Tensor) -> None:
            assert self._weight_gradients
            its.weight_half = self._weight_gradients.backward_input(result, its.inputs)

        return self._backward(its, gradient, first_half)

    def backward_weight(self, its: TorchPass, is_last: bool = True) -> None:
        """Uses the saved data."""
        self._add_in_place(not is_last)
        if its.weight_half is not None:
            its.weight_half.backward()

    def _backward(
        self, its: TorchPass, gradient: torch.Tensor | float, run: Callable[[torch.Tensor], None]
    ) -> torch.Tensor | None:
        """Blocks that compute their activations again drop the same elements, whatever passes came in between.

        Raises ModelError if the previous chunks would get no gradient, because the optimizer would still change their
        weights.
        """
        key_dropout(self._dropouts, its.batch.epoch, its.ids)
        if not isinstance(gradient, torch.Tensor):
            if not its.result.requires_grad:
                raise ModelError(
                    "the loss does not depend on the weights of the model: compute it from floating-point outputs, not "
                    "from the result of a comparison, argmax() or detach()"
                )
            run(its.result * gradient)
        elif its.result.requires_grad:  # the first chunk may have no weights
            run(_BeginWith.apply(its.result, gradient))  # type: ignore[no-untyped-call]
        if its.inputs is None:
            return None
        if its.inputs.requires_grad and its.inputs.grad is None:
            raise ModelError(
                "a part of the model returns no gradient to the previous one, which would not be trained: look for "
                "detach(), or use parallel.pipeline=1"
            )
        return torch.zeros_like(its.inputs) if its.inputs.grad is None else its.inputs.grad  # tokens have no gradient

    def empty(self, shape: tuple[int, ...], dtype: str) -> torch.Tensor:
        """Allocated on the device of the model."""
        return torch.empty(shape, dtype=getattr(torch, dtype), device=self._torch_device)
