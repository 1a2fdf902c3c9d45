"""`hpctrain.optim.muon`, in torch. Imported only if torch is used."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Any

import torch

from hpctrain.optim.muon import OfMatrix, orthogonal


class Muon(torch.optim.Optimizer):
    """See `hpctrain.optim.muon`."""

    def __init__(
        self,
        matrices: Sequence[torch.nn.Parameter],
        others: Sequence[torch.nn.Parameter],
        *,
        lr: float,
        momentum: float,
        betas: tuple[float, float],
        eps: float,
        weight_decay: float,
    ) -> None:
        """`matrices` have two dims; `others` are updated by AdamW."""
        groups = [{"params": matrices, "of_matrices": True}, {"params": others, "of_matrices": False}]
        options = {"lr": lr, "momentum": momentum, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__([its for its in groups if its["params"]] or groups, options)

    def over_matrices(
        self, function: OfMatrix, parameters: Sequence[torch.Tensor], tensors: Sequence[torch.Tensor]
    ) -> Sequence[torch.Tensor]:
        """Apply a function to whole matrices, given parameters or parts of them and a tensor for each.

        Returns the same part of each result. This rank has whole matrices; where it has not, `distribute` replaces the
        method.
        """
        return [function(tensor) for tensor in tensors]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update every parameter that has a gradient."""
        matrices: list[tuple[torch.Tensor, Mapping[str, Any]]] = []
        for group in self.param_groups:
            trained = [its for its in group["params"] if its.grad is not None]
            if group["of_matrices"]:
                matrices += [(its, group) for its in trained]
            else:
                self._update_others(trained, group)
        self._update_matrices(matrices)

    def _update_matrices(self, trained: Sequence[tuple[torch.Tensor, Mapping[str, Any]]]) -> None:
        """Each with its options. All groups are processed together, so that ranks call `over_matrices` once."""
        steps = []
        for its, options in trained:
            state = self.state[its]
            if not state:
                state["momentum_buffer"] = torch.zeros_like(its)
            mean = state["momentum_buffer"].lerp_(its.grad, 1 - options["momentum"])
            steps.append(its.grad.lerp(mean, options["momentum"]))  # type: ignore[union-attr]
        found = self.over_matrices(orthogonal, [its for its, _ in trained], steps)
        for (its, options), step in zip(trained, found, strict=True):
            its.mul_(1 - options["lr"] * options["weight_decay"]).sub_(step, alpha=options["lr"])

    def _update_others(self, trained: Sequence[torch.Tensor], options: Mapping[str, Any]) -> None:
        beta1, beta2 = options["betas"]
        for its in trained:
            state = self.state[its]
            if not state:
                state.update(step=torch.tensor(0.0), exp_avg=torch.zeros_like(its), exp_avg_sq=torch.zeros_like(its))
            state["step"] += 1
            number = float(state["step"])
            arrays: Any = its, its.grad, state["exp_avg"], state["exp_avg_sq"]
            value, gradient, mean, square = map(torch.view_as_real, arrays) if its.is_complex() else arrays
            mean.lerp_(gradient, 1 - beta1)
            square.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
            divisor = square.sqrt().div_(sqrt(1 - beta2**number)).add_(options["eps"])
            value.mul_(1 - options["lr"] * options["weight_decay"])
            value.addcdiv_(mean, divisor, value=-options["lr"] / (1 - beta1**number))
