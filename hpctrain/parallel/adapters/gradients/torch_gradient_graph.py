"""`backward(create_graph=True)` on replicas: each `p.grad` is the mean over ranks, and can be differentiated again.

The derivative of that mean is the mean of the derivatives of each rank's own gradients. So a product of the Hessian and
a vector is that of the global batch, by `backward()` and by `torch.autograd.grad`. All ranks must compute it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.torch_support.torch_autograd import refuse_second_derivative


def attach_graphs(
    parameters: Sequence[torch.Tensor], own: Mapping[torch.Tensor, torch.Tensor], replicas: Group
) -> None:
    """Replace each `p.grad`, the mean over `replicas`, by a copy with a graph. `own`: the gradients of this rank."""
    averaged = [parameter for parameter in parameters if parameter.grad is not None]
    trained = {*averaged}
    others = [leaf for leaf in _leaves([*own.values()]) if leaf not in trained]
    with torch.enable_grad():
        means = _Mean.apply(replicas, [own.get(parameter) for parameter in averaged], *averaged, *others)  # type: ignore[no-untyped-call,unused-ignore]
    for parameter, mean in zip(averaged, means, strict=True):
        parameter.grad = mean


def _leaves(results: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """All tensors that would get gradients from them, such as inputs."""
    waiting: list[Any] = [result.grad_fn for result in results]
    seen: dict[Any, None] = {}
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            seen[node] = None
            waiting += [earlier for earlier, _ in node.next_functions]
    return [node.variable for node in seen if hasattr(node, "variable")]


class _Mean(torch.autograd.Function):
    """The mean gradients, as a function of the parameters and then of other leaves."""

    @staticmethod
    def forward(ctx: Any, replicas: Group, own: Sequence[torch.Tensor | None], *leaves: Any) -> tuple[Any, ...]:
        ctx.replicas, ctx.own, ctx.leaves = replicas, own, leaves
        return tuple(parameter.grad.clone() for parameter in leaves[: len(own)])

    @staticmethod
    def backward(ctx: Any, *vectors: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        refuse_second_derivative("p.grad, the mean over ranks,", "differentiate p.grad without create_graph")

        def mean(tensor: torch.Tensor) -> Any:
            return ctx.replicas.all_reduce(tensor.clone(memory_format=torch.contiguous_format), Op.MEAN, STABLE)

        pairs = [(own, mean(vector)) for own, vector in zip(ctx.own, vectors, strict=True)]
        pairs = [(own, vector) for own, vector in pairs if own is not None]
        products = [torch.zeros_like(leaf) for leaf in ctx.leaves]
        if pairs:
            outputs, given = zip(*pairs, strict=True)
            products = [*torch.autograd.grad(outputs, ctx.leaves, given, retain_graph=True, materialize_grads=True)]
        return None, None, *map(mean, products[: len(vectors)]), *products[len(vectors) :]
