"""`hpctrain.nn.experts` in torch. Imported only if torch is used."""

from __future__ import annotations

from typing import Any

import torch

from hpctrain.nn.experts import BALANCE, ExpertAxis, num_places, shapes_of_perceptrons
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.nn.torch_transformer import GELU
from hpctrain.torch_support.torch_autograd import refuse_second_derivative


class Experts(torch.nn.Module):
    """A mixture of experts; see `hpctrain.nn.experts`. The weights are not initialised."""

    router_weight: torch.nn.Parameter
    expansion_weight: torch.nn.Parameter
    expansion_bias: torch.nn.Parameter
    projection_weight: torch.nn.Parameter
    projection_bias: torch.nn.Parameter

    def __init__(
        self, width: int, num_experts: int, capacity: float, dtype: torch.dtype, axis: ExpertAxis | None = None
    ) -> None:
        super().__init__()
        self._axis = axis or ExpertAxis()
        self._capacity, self._gelu = capacity, GELU()
        self.dropped = torch.zeros(())
        self.loss_scale: torch.Tensor | float = 0.0
        own = shapes_of_perceptrons(width, self._axis.num_own(num_experts))
        for name, shape in {"router_weight": (num_experts, width), **own}.items():
            self.register_parameter(name, torch.nn.Parameter(torch.empty(shape, dtype=dtype)))
        for table in (self.expansion_bias, self.projection_bias):
            table.is_table = True  # type: ignore[attr-defined] # see `nn.module.Parameter`

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """(n, positions, width)."""
        samples, positions, width = x.shape
        num_experts = len(self.router_weight)
        places = num_places(positions, num_experts, self._capacity)
        probabilities = torch.softmax(x @ self.router_weight.T, -1)
        best, numbers = probabilities.max(-1, keepdim=True)
        is_chosen = numbers == torch.arange(num_experts, device=x.device)
        chosen = is_chosen.to(x.dtype)
        place = ((is_chosen.cumsum(1) - 1) * is_chosen).sum(-1)  # integers, because bfloat16 is exact only up to 256
        self.dropped = (place >= places).sum(dtype=torch.float64) / positions
        at_place = (place[:, :, None] == torch.arange(places, device=x.device)).to(x.dtype)
        sent = (chosen[:, :, :, None] * at_place[:, :, None]).flatten(2)  # (n, positions, places of all experts)

        to_experts, from_experts = self._axis.exchange(num_experts)
        tokens = (sent.mT @ x).view(samples, num_experts, places, width).transpose(0, 1).flatten(1, 2)
        tokens = apply_operator(to_experts, tokens)
        expanded = torch.baddbmm(self.expansion_bias[:, None], tokens, self.expansion_weight.mT)
        expanded = self._gelu(expanded)
        answers = torch.baddbmm(self.projection_bias[:, None], expanded, self.projection_weight.mT)
        answers = apply_operator(from_experts, answers)
        answers = answers.view(num_experts, samples, places, width).transpose(0, 1).flatten(1, 2)
        balance = (chosen.mean(1) * probabilities.mean(1)).sum() * (BALANCE * num_experts)
        return _AddLoss.apply(best * (sent @ answers), balance, self)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


class _AddLoss(torch.autograd.Function):
    """Returns activations unchanged, and in backward gives `loss` its gradient, as if it were part of the loss."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, loss: torch.Tensor, layer: Experts) -> torch.Tensor:
        ctx.layer, ctx.like_loss = layer, loss.detach()
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        refuse_second_derivative("a layer of experts, with the loss that balances them,", "use model.experts=1")
        return gradient, torch.ones_like(ctx.like_loss) * ctx.layer.loss_scale, None
