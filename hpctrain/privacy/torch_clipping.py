"""Per-sample clipping, with the gradient samplers of Opacus, and its ghost norms for linear layers."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from functools import reduce
from math import prod
from typing import Any

import torch
from opacus.grad_sample import GradSampleModule
from opacus.grad_sample.functorch import ft_compute_per_sample_gradient
from opacus.grad_sample.linear import compute_linear_norm_sample

from hpctrain.nn.torch_matmul import Linear
from hpctrain.privacy.torch_layer_calls import NotedCall, NotLayerwiseError

_MOST_NUMBERS = {"cpu": 2**22, "cuda": 2**27}  # in the per-sample gradients that exist at one time


class ClippedSum:
    """The sum of the gradients of samples, each scaled down to a norm of at most `clip_norm`.

    Attributes:
        flat: all its numbers, 1-D.
        of_weight: views of them.
    """

    def __init__(self, weights: Iterable[torch.Tensor], clip_norm: float) -> None:
        weights, self._clip_norm = [*weights], clip_norm
        dtype = reduce(torch.promote_types, {weight.dtype for weight in weights})
        sizes = [weight.numel() for weight in weights]
        self.flat = torch.zeros(sum(sizes), dtype=dtype, device=weights[0].device)
        parts = zip(weights, self.flat.split_with_sizes(sizes), strict=True)
        self.of_weight = {weight: part.view(weight.shape) for weight, part in parts}

    def add_sample(self, loss: torch.Tensor) -> None:
        """The loss of one sample, which was computed alone."""
        found = zip(self.of_weight, torch.autograd.grad(loss, [*self.of_weight], allow_unused=True), strict=True)
        if gradients := {weight: one.to(self.flat.dtype)[None] for weight, one in found if one is not None}:
            self._add(gradients, [])

    @torch.no_grad()
    def add_batch(self, calls: Sequence[tuple[NotedCall, torch.Tensor]]) -> None:
        """The calls of layers, with the gradients of their outputs. Raises NotLayerwiseError before it adds any."""
        uses = Counter(weight for call, _ in calls for weight in call.layer.parameters() if weight.requires_grad)
        ghosts = {call.layer for call, _ in calls if _has_ghost_norm(call, uses)}
        size = sum(
            weight.numel() for call, _ in calls if call.layer not in ghosts for weight in call.layer.parameters()
        )
        number = max(_MOST_NUMBERS[self.flat.device.type] // max(size, 1), 1)
        with torch.autocast(self.flat.device.type, enabled=False):
            for start in range(0, len(calls[0][1]) if calls else 0, number):
                self._add_rows(calls, ghosts, slice(start, start + number))

    def _add_rows(self, calls: Sequence[tuple[NotedCall, torch.Tensor]], ghosts: set[Any], rows: slice) -> None:
        gradients: dict[torch.Tensor, torch.Tensor] = {}
        norms: list[torch.Tensor] = []
        products: list[tuple[Any, torch.Tensor, torch.Tensor]] = []
        for call, of_outputs in calls:
            inputs, backprops = call.inputs[rows], of_outputs[rows].to(self.flat.dtype)
            inputs = inputs.to(self.flat.dtype) if inputs.is_floating_point() else inputs
            if call.layer in ghosts:
                norms += compute_linear_norm_sample(call.layer, [inputs], backprops).values()
                products.append((call.layer, inputs, backprops))
                continue
            for weight, gradient in _sample_gradients(call.layer, inputs, backprops).items():
                if weight in self.of_weight:
                    gradients[weight] = gradients[weight] + gradient if weight in gradients else gradient
        factors = self._add(gradients, norms)
        for layer, inputs, backprops in products:
            clipped = (backprops * factors.view(-1, *[1] * (backprops.dim() - 1))).flatten(0, -2)
            self.of_weight[layer.weight].addmm_(clipped.T, inputs.flatten(0, -2))
            if layer.bias in self.of_weight:
                self.of_weight[layer.bias].add_(clipped.sum(0))

    def _add(self, gradients: Mapping[torch.Tensor, torch.Tensor], norms: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns the factor of each sample. `norms`: of its gradients for other weights."""
        rows = {weight: gradient.reshape(len(gradient), -1) for weight, gradient in gradients.items()}
        norm = _row_norms(torch.stack([*norms, *map(_row_norms, rows.values())], 1))
        factors = (self._clip_norm / norm).clamp(max=1.0)
        for weight, gradient in rows.items():
            self.of_weight[weight].view(-1).addmv_(gradient.T, factors)
        return factors


def _row_norms(rows: torch.Tensor) -> torch.Tensor:
    """On a CPU, torch's norm of millions of float32 is too small; its sum is accurate."""
    if rows.is_cpu and rows.shape[1] > 2**16:
        return rows.square().sum(1).sqrt()
    norms: torch.Tensor = torch.linalg.vector_norm(rows, dim=1)
    return norms


def _kind(layer: torch.nn.Module) -> type:
    return torch.nn.Linear if type(layer) is Linear else type(layer)


def _has_ghost_norm(call: NotedCall, uses: Mapping[Any, int]) -> bool:
    """Whether its norms can be computed without its gradients, and with fewer operations."""
    layer: Any = call.layer
    if _kind(layer) is not torch.nn.Linear or uses[layer.weight] != 1 or uses[layer.bias] > 1:
        return False
    return len(call.shape) in (2, 3) and prod(call.shape[1:-1]) * sum(layer.weight.shape) < layer.weight.numel() / 2


def _sample_gradients(layer: Any, inputs: torch.Tensor, backprops: torch.Tensor) -> Any:
    """By weight, (samples, ...). The samplers of Opacus ignore some options of layers, which its functorch does not."""
    sampler = GradSampleModule.GRAD_SAMPLERS.get(_kind(layer))
    if isinstance(layer, torch.nn.Embedding) and sampler:
        inputs = inputs.long()
        if layer.padding_idx is not None:
            backprops = backprops * (inputs != layer.padding_idx)[..., None]
    lacks_bias = isinstance(layer, torch.nn.LayerNorm) and layer.bias is None
    if sampler and not lacks_bias and getattr(layer, "padding_mode", "zeros") == "zeros":
        return sampler(layer, [inputs.contiguous()], backprops)
    bare = copy(layer)
    bare._forward_hooks, bare._forward_pre_hooks = OrderedDict(), OrderedDict()
    try:
        return ft_compute_per_sample_gradient(bare, [inputs], backprops)
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        raise NotLayerwiseError(f"Opacus has no per-sample gradients for a {type(layer).__name__}") from error
