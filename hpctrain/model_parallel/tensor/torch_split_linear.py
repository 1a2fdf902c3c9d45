"""`hpctrain.model_parallel.tensor.nn_split_linear`, in torch. Imported only if torch is used."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.overrides import handle_torch_function, has_torch_function_unary

from hpctrain.layout.parts import Part
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_matmul import linear, matmul
from hpctrain.nn.torch_operator import apply_operator, apply_transposed
from hpctrain.nn.torch_traced_operator import is_traced
from hpctrain.torch_support.torch_autograd import eager, inlined, is_ordinary_backward, is_transformed
from hpctrain.torch_support.torch_lost_hooks import safe_to_save
from hpctrain.torch_support.torch_part import unmarked

CONVOLUTIONS = (torch.nn.Conv1d, torch.nn.Conv2d, torch.nn.Conv3d)


@dataclass(frozen=True)
class Matrix:
    """The matrix of a fully connected layer, of a convolution at each position of its kernel, or of an embedding.

    Attributes:
        inputs, outputs: number of each.
        is_transposed: its weight is stored as (inputs, outputs).
        kernel_size: of a convolution.
    """

    inputs: int
    outputs: int
    is_transposed: bool = False
    kernel_size: tuple[int, ...] = ()

    @classmethod
    def of(cls, layer: torch.nn.Module) -> Matrix | None:
        """None if `layer` is more than a product and a bias, whatever its class: this is tested."""
        if type(layer) in CONVOLUTIONS and layer.groups == 1 and "forward" not in vars(layer):
            return cls(layer.in_channels, layer.out_channels, kernel_size=layer.kernel_size)  # type: ignore[arg-type]
        if type(layer) is torch.nn.Embedding and layer.max_norm is None and not layer.scale_grad_by_freq:
            return cls(layer.num_embeddings, layer.embedding_dim, is_transposed=True)
        own = {name: its for name, its in layer._parameters.items() if its is not None}
        if "weight" not in own or own["weight"].dim() != 2 or not own.keys() <= {"weight", "bias"} or layer._modules:
            return None
        rows, columns = own["weight"].shape
        if type(layer).forward is torch.nn.Linear.forward:
            return cls(columns, rows)
        kinds = cls(columns, rows), cls(rows, columns, is_transposed=True)
        return next((its for its in kinds if its._is_that_of(layer, own)), None)

    @torch.no_grad()
    def _is_that_of(self, layer: torch.nn.Module, parameters: Mapping[str, torch.nn.Parameter]) -> bool:
        """Tested with random parameters, because its own may be zeros."""
        random = torch.Generator().manual_seed(0)
        made = {name: torch.randn(its.shape, generator=random).to(its) for name, its in parameters.items()}
        x = torch.randn((2, 3, self.inputs), generator=random).to(made["weight"])
        matrix = made["weight"].T if self.is_transposed else made["weight"]
        before = {name: its.data for name, its in parameters.items()}
        try:
            expected = torch.nn.functional.linear(x, matrix, made.get("bias"))
            for name, its in parameters.items():
                its.data = made[name]
            found = type(layer).forward(layer, x)
        except Exception:  # any error for unsupported inputs
            return False
        finally:
            for name, its in parameters.items():
                its.data = before[name]
        return (
            isinstance(found, torch.Tensor)
            and found.shape == expected.shape
            and torch.allclose(found, expected, 0.1, 0.1)
        )


class SplitLinear(torch.nn.Linear):
    """A fully connected layer of which each rank of the tensor axis has a part. The weights are not initialised."""

    _is_transposed = False

    def __init__(self, axis: TensorAxis, inputs: Part, outputs: Part, *, gathers: bool, dtype: torch.dtype) -> None:
        """See `hpctrain.model_parallel.tensor.nn_split_linear`."""
        super().__init__(inputs.size, outputs.size, bias=False, dtype=dtype)
        num_biases = outputs.length if gathers else outputs.size
        self.bias = torch.nn.Parameter(torch.empty(num_biases, dtype=dtype))
        self._place(axis, inputs, outputs, gathers)

    def _place(self, axis: TensorAxis, inputs: Part, outputs: Part, gathers: bool) -> None:
        self._before, self._after = axis.around_linear(inputs, outputs, gathers)
        self._of_bias = axis.of_weight if outputs.is_whole else Operator()

    @classmethod
    def take(
        cls, layer: Any, axis: TensorAxis, inputs: Part, outputs: Part, *, gathers: bool, is_transposed: bool = False
    ) -> Callable[[], None]:
        """Convert a whole layer, whose parameters are already those of this rank.

        `is_transposed`: see `Matrix`. Returns a function that undoes this.
        """
        kind, layer.__class__ = layer.__class__, cls
        layer._place(axis, inputs, outputs, gathers)
        layer._is_transposed = is_transposed
        return partial(cls._give_back, layer, kind)

    def _give_back(self, kind: type[torch.nn.Module]) -> None:
        del self._before, self._after, self._of_bias, self._is_transposed
        self.__class__ = kind  # type: ignore[assignment]

    def extra_repr(self) -> str:
        """The layer may have had another class, without the attributes of Linear."""
        return f"weight={tuple(self.weight.shape)}, bias={self.bias is not None}"

    @inlined
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From (n, ..., inputs) to (n, ..., outputs), as many as this rank has of them."""
        if is_traced(self._before) or is_traced(self._after):
            return self._compute(_traced_linear, input)
        return self._compute_eagerly(input)

    @eager
    def _compute_eagerly(self, input: torch.Tensor) -> torch.Tensor:
        return self._compute(split_linear, input)

    def _compute(self, multiply: Callable[..., torch.Tensor], input: torch.Tensor) -> torch.Tensor:
        weight = self.weight.T if self._is_transposed else self.weight
        product = apply_operator(self._after, multiply(input, weight, self._before))
        return product if self.bias is None else product + apply_operator(self._of_bias, self.bias).to(product.dtype)


def _traced_linear(x: torch.Tensor, weight: torch.Tensor, before: Operator) -> torch.Tensor:
    if x.dtype == torch.float32 and torch.is_autocast_enabled(x.device.type):
        x = x.to(torch.get_autocast_dtype(x.device.type))  # first, so that its gradient is sent in 16 bits
    return torch.nn.functional.linear(apply_operator(before, x), weight)


def split_linear(x: torch.Tensor, weight: torch.Tensor, before: Operator) -> torch.Tensor:
    """`_Product` as one function for a `TorchFunctionMode`: the domain axis treats it like torch's `linear`."""
    if has_torch_function_unary(x):
        return handle_torch_function(split_linear, (x,), x, weight, before)
    if is_transformed():
        return torch.nn.functional.linear(apply_operator(before, x), weight)
    return _Product.apply(x, weight, before)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


class _Product(torch.autograd.Function):
    """x @ weight.T after an operator. The gradient of the weight is computed while ranks sum that of x.

    Data gathered by the operator are not kept for that, but gathered again.
    """

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor, before: Operator) -> torch.Tensor:
        ctx.save_for_backward(x, safe_to_save(weight))
        ctx.before = before
        return linear(before.forward(x.detach()), weight, None)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, torch.Tensor | None, None]:
        x, weight = ctx.saved_tensors
        x, weight = x.to(gradient.dtype), unmarked(weight).to(gradient.dtype)  # autocast may have used another dtype
        if not is_ordinary_backward(gradient):
            return *_differentiable_gradients(gradient, x, weight, ctx.before, ctx.needs_input_grad), None
        rows, of_weight = gradient.reshape(-1, gradient.shape[-1]), None
        of_input = None
        if ctx.needs_input_grad[0]:
            of_input = ctx.before.start_backward(matmul(rows, weight).view(*gradient.shape[:-1], weight.shape[1]))
        if ctx.needs_input_grad[1]:
            x = ctx.before.forward(x)
            of_weight = matmul(rows.T, x.reshape(-1, x.shape[-1]))
        return of_input and of_input(), of_weight, None


def _differentiable_gradients(
    gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, before: Operator, wanted: Sequence[bool]
) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Those of `_Product`, for the input and the weight."""
    of_input = apply_transposed(before, gradient @ weight) if wanted[0] else None
    if not wanted[1]:
        return of_input, None
    return of_input, gradient.reshape(-1, len(weight)).T @ apply_operator(before, x).reshape(-1, weight.shape[1])
