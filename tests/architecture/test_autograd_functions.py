"""Every `autograd.Function` of the package has the right second derivative, or refuses it by name.

A new one needs a line in `EXAMPLES`, or a call of `refuse_second_derivative` in its backward pass.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from hpctrain.assembly.torch_passes import _Take
from hpctrain.assembly.torch_weight_gradients import WeightGradients
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.compat.horovod.torch_handles import with_gradient
from hpctrain.errors import ModelError
from hpctrain.model_parallel.domain.torch_layers import normalise, row_convolution
from hpctrain.model_parallel.tensor.torch_split_classes import split_cross_entropy
from hpctrain.model_parallel.tensor.torch_split_linear import split_linear
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_matmul import _Linear
from hpctrain.nn.torch_operator import _Transformable, apply_operator
from hpctrain.nn.torch_transformer import GELU
from hpctrain.run.torch_gather import _GatherRows, _SumOfRanks

# Through NumPy, like communication, which autograd does not see.
SHIFT = Operator(*(lambda x, by=by: torch.from_numpy(x.numpy().take(by, 0)) for by in ([1, 2, 0], [2, 0, 1])))
CLASSES = SplitClasses(TensorAxis(), range(2), 2)


@cache
def alone() -> Group:
    return Group(Solo())


def doubled(x: torch.Tensor) -> torch.Tensor:
    return with_gradient(lambda x: 2 * x.detach(), lambda gradient: [doubled(gradient)], x)


def with_own_gradients(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    layer = torch.nn.Linear(2, 2, bias=False)
    layer._parameters["weight"] = weight
    WeightGradients(layer)
    return layer(x)


EXAMPLES: dict[str, tuple[Any, ...]] = {
    "_Call": (with_own_gradients, (3, 2), (2, 2)),
    "_Convolution": (lambda *tensors: row_convolution(*tensors, DomainAxis()), (1, 1, 3), (2, 1, 3), (2,)),
    "_Differentiable": (doubled, (3,)),
    "_GatherRows": (lambda x: _GatherRows.apply(x, alone(), True, 0, 1), (3,)),
    "_Linear": (_Linear.apply, (3, 2), (2, 2), (2,)),
    "_Normalised": (lambda x: normalise(x, lambda x: x.detach().mean(1, keepdim=True)), (2, 3)),
    "_Operated": (lambda x: apply_operator(SHIFT, x), (3,)),
    "_Product": (lambda x, weight: split_linear(x, weight, SHIFT), (3, 2), (2, 2)),
    "_SplitCrossEntropy": (lambda x: split_cross_entropy(x, torch.tensor([0, 1, 1]), CLASSES, 0.1)[0], (3, 2)),
    "_SumOfRanks": (lambda x: _SumOfRanks.apply(x, alone()), (3,)),
    "_Take": (_Take.apply, (3,)),
    "_Transformable": (lambda x: _Transformable.apply(x, SHIFT), (3,)),
}
"""By the name of the class: a function that uses it, and the shapes of its arguments."""


@cache
def backward_passes(package: Path) -> dict[str, str]:
    """The source of each, by the name of its class."""
    sources = (path.read_text(encoding="utf-8") for path in package.rglob("*.py"))
    return {
        node.name: ast.unparse(method)
        for source in sources
        if "Function" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ClassDef) and any(ast.unparse(base).endswith("Function") for base in node.bases)
        for method in node.body
        if isinstance(method, ast.FunctionDef) and method.name in ("backward", "vjp")
    }


def nodes(node: Any) -> Iterator[str]:
    yield node.name()
    for following, _ in node.next_functions:
        yield from nodes(following) if following else ()


def test_each_function_has_an_example_or_refuses(repository: Path) -> None:
    found = backward_passes(repository / "hpctrain")
    differentiable = {name for name, source in found.items() if "refuse_second_derivative(" not in source}
    assert differentiable == {*EXAMPLES}, "add an example, or call refuse_second_derivative() in the backward pass"
    assert not [name for name, source in found.items() if "once_differentiable" in source]


@pytest.mark.parametrize("name", EXAMPLES)
def test_second_derivatives_equal_finite_differences(name: str) -> None:
    function: Callable[..., torch.Tensor]
    function, *shapes = EXAMPLES[name]
    torch.manual_seed(0)
    inputs = [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]
    assert f"{name}Backward" in nodes(function(*inputs).grad_fn)
    ordinary, recorded = (
        torch.autograd.grad(function(*inputs).sin().sum(), inputs, create_graph=graph) for graph in (False, True)
    )
    torch.testing.assert_close(recorded, ordinary)
    assert torch.autograd.gradgradcheck(lambda *inputs: function(*inputs).sin(), inputs)


def test_a_refusal_names_the_layer_and_a_way_that_works() -> None:
    layer, x = GELU(), torch.randn(3, dtype=torch.float64, requires_grad=True)
    with pytest.raises(ModelError, match=r"GELU of built-in models has no second derivative.*model\.eval\(\)"):
        torch.autograd.grad(layer(x).sum(), x, create_graph=True)
    assert torch.autograd.gradgradcheck(layer.eval(), [x])
