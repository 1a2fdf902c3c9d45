"""Gradients of weights that are computed later than those of inputs, or added in place.

**Later.** In a pipeline the previous rank waits for the gradient of a stage's input, but nothing waits for the
gradients of its weights until the optimizer step: so they can fill the time in which a rank would be idle (Qi, Wan,
Huang and Lin, "Zero bubble pipeline parallelism", 2023, arXiv:2401.10241). The expensive products are delayed: those of
linear layers, convolutions and embeddings. All other parameters, such as those of norms, are small compared to their
activations: their gradients are computed in the first half and kept, instead of the activations. Hooks on gradients see
the second half as one ordinary backward pass.

**In place.** Autograd creates the gradient of each micro-batch as a separate array, as large as the weights, and adds
it to the others. For a linear layer and few samples that takes as long as the product; and of a table of 50,000 tokens
a micro-batch uses only some hundred rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.nn.torch_matmul import Linear, add_matmul, linear, linear_backward
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import is_ordinary_backward, is_transformed, refuse_second_derivative
from hpctrain.torch_support.torch_lost_hooks import safe_to_save
from hpctrain.torch_support.torch_part import TensorPart, plain, unmarked

Gradients = tuple[torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]
"""With respect to the input, the weight and the bias of a layer."""
_LARGE = 1 << 16  # number of weights above which adding gradients here is faster
MakeGradients = Callable[[Sequence[bool]], Sequence[torch.Tensor | None]]


@dataclass(frozen=True)
class WeightHalf:
    """The second half of a backward pass.

    Attributes:
        layers: for each call of a layer, in the order of the backward pass, its parameters and a function that computes
            those of their gradients that are needed.
        made: gradients that are already computed, each with its parameter.
    """

    layers: list[tuple[Sequence[torch.Tensor | None], MakeGradients]] = field(default_factory=list)
    made: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)

    def backward(self) -> None:
        """Add the gradients of the parameters, by one backward pass of autograd. Only once."""
        # Autograd runs the last created node first: so layers are in the same order as in a whole pass.
        nodes = [_Later.apply(make, *parameters) for parameters, make in reversed(self.layers)]  # type: ignore[no-untyped-call,unused-ignore]
        if self.made:
            parameters, gradients = zip(*self.made, strict=True)
            nodes.append(_Later.apply(lambda wanted: gradients, *parameters))  # type: ignore[no-untyped-call,unused-ignore]
        if nodes:
            torch.autograd.backward(nodes)


class WeightGradients:
    """The weight gradients of one module, whose forward passes must begin after this object is created.

    `loss.backward()` computes everything at once, as usual. Several passes may be in progress, with their halves in any
    order.

    Attributes:
        add_in_place: whether backward passes may add to existing gradients without autograd. To code that waits for a
            gradient, it may then seem complete too early: so this must be off in the last pass before it is used.
        borrowed: parameters of other stages that the loss uses.
    """

    def __init__(self, model: torch.nn.Module, in_halves: bool = True) -> None:
        """`in_halves`: whether backward passes will be split in halves. Compiled layers are all in the first half."""
        self.add_in_place = False
        self.borrowed: Sequence[torch.Tensor] = ()
        self._named = list(model.named_parameters())
        modules: Iterable[Any] = model.modules()
        self._layers = [
            module for module in modules if _has_formula(module) and (in_halves or module.weight.numel() >= _LARGE)
        ]
        self._under_way: WeightHalf | None = None  # of the first half that is currently computed
        self._task = -1  # autograd's number for that pass
        self.open()

    def open(self) -> None:
        """Replace the forward pass of the layers, at the start and after `close`."""
        for layer in self._layers:
            layer.forward = partial(self._forward, layer)

    def close(self) -> None:
        """Restore the original forward pass of the layers."""
        for layer in self._layers:
            del layer.forward

    def _forward(self, layer: Any, input: torch.Tensor) -> torch.Tensor:
        """Same as the layer, but autograd keeps other data."""
        if torch.compiler.is_compiling() or is_transformed():
            return type(layer).forward(layer, input)  # type: ignore[no-any-return]
        weight, bias = layer.weight, getattr(layer, "bias", None)
        are_leaves = weight.is_leaf and (bias is None or bias.is_leaf)
        is_plain = are_leaves and not torch.is_autocast_enabled(input.device.type)
        rows = getattr(input, "_rows", None)  # see `torch_slabs`; the formulas know no neighbouring rows
        if torch.is_grad_enabled() and is_plain and not rows:
            return _Call.apply(self, layer, input, weight, bias)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]
        return type(layer).forward(layer, input)  # type: ignore[no-any-return]

    def backward_input(self, result: torch.Tensor, inputs: torch.Tensor | None) -> WeightHalf:
        """Compute the gradient of the inputs, without changing that of any parameter.

        Args:
            result: one number, such as a loss, computed from the outputs of the model.
            inputs: their `grad` is set, if they require one; None for data.

        Returns:
            The second half of the pass.

        Raises ModelError for activations that reentrant checkpoints compute again, which would add gradients too early.
        """
        parameters: list[torch.Tensor] = [parameter for _, parameter in self._named if parameter.requires_grad]
        parameters += self.borrowed
        half = self._under_way = WeightHalf()
        leaves = [inputs] if inputs is not None and inputs.requires_grad else []
        hook = result.register_hook(self._note_task)  # type: ignore[no-untyped-call]
        # Hooks of parameters get the whole gradient, in the second half.
        hooked = [(hooks, dict(hooks)) for parameter in parameters if (hooks := parameter._backward_hooks)]
        for hooks, _ in hooked:
            hooks.clear()
        try:
            found = torch.autograd.grad(result, [*parameters, *leaves], allow_unused=True)
        except RuntimeError as error:
            if "use_reentrant" not in str(error):
                raise
            raise ModelError(
                "the model calls torch.utils.checkpoint with use_reentrant=True, but this schedule splits the "
                'backward pass: use use_reentrant=False, or use parallel.schedule="1f1b"'
            ) from error
        finally:
            self._under_way, self._task = None, -1
            hook.remove()
            for hooks, registered in hooked:
                hooks.update(registered)
        half.made.extend((p, unmarked(g)) for p, g in zip(parameters, found, strict=False) if g is not None)
        for leaf in leaves:
            leaf.grad = found[-1]
        return half

    def _note_task(self, _: torch.Tensor) -> None:
        """A model may call `autograd.grad` itself, even during this pass, if it computes activations again."""
        self._task = internals.graph_task_id()


class _Call(torch.autograd.Function):
    """One call of a layer."""

    @staticmethod
    def forward(ctx: Any, owner: WeightGradients, layer: Any, x: torch.Tensor, *parameters: Any) -> torch.Tensor:
        ctx.save_for_backward(x, safe_to_save(parameters[0]))
        ctx.given = owner, layer, parameters
        if isinstance(layer, torch.nn.Linear):
            return linear(x, layer.weight, layer.bias)
        return type(layer).forward(layer, x).detach()  # type: ignore[no-any-return]  # a view cannot be changed in place

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        owner, layer, parameters = ctx.given
        x, weight = ctx.saved_tensors
        wanted = ctx.needs_input_grad[2:]
        x = x if torch.is_grad_enabled() else x.detach()

        def make(weight: torch.Tensor, wanted: Sequence[bool]) -> Gradients:
            with plain():
                if wanted[1] and owner.add_in_place and _add(layer, parameters[0], gradient, x):
                    wanted = wanted[0], False, wanted[2]
                return _FORMULAS[type(layer)](layer, gradient, x, weight, wanted)

        if owner._under_way is not None and any(wanted[1:]) and internals.graph_task_id() == owner._task:
            like_weight = gradient.new_empty(1).expand(unmarked(weight).shape)  # whose values are no longer needed
            owner._under_way.layers.append((parameters, lambda later: make(like_weight, (False, *later))[1:]))
            wanted = wanted[0], False, False
        return None, None, *make(weight, wanted)


class _Later(torch.autograd.Function):
    """An autograd node that computes the gradients of some parameters when it is reached."""

    @staticmethod
    def forward(ctx: Any, make: MakeGradients, *parameters: torch.Tensor) -> torch.Tensor:
        ctx.make = make
        return torch.zeros((), device=parameters[0].device)

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        refuse_second_derivative("the second half of a backward pass", 'use parallel.schedule="1f1b"')
        return None, *ctx.make(ctx.needs_input_grad[1:])


def _linear(
    layer: torch.nn.Linear, gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, wanted: Sequence[bool]
) -> Gradients:
    return linear_backward(gradient, x, weight, wanted)


def _convolution(
    layer: Any, gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, wanted: Sequence[bool]
) -> Gradients:
    if x.dim() < weight.dim():  # one sample, without a dim for samples
        of_x, of_weight, of_bias = _convolution(layer, gradient[None], x[None], weight, wanted)
        return None if of_x is None else of_x[0], of_weight, of_bias
    sizes = [layer.out_channels], layer.stride, layer.padding, layer.dilation, False, layer.output_padding, layer.groups
    return torch.ops.aten.convolution_backward(gradient, x, weight, *sizes, wanted)  # type: ignore[no-any-return]


def _embedding(
    layer: torch.nn.Embedding, gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, wanted: Sequence[bool]
) -> Gradients:
    padding = -1 if layer.padding_idx is None else layer.padding_idx
    sizes = layer.num_embeddings, padding, layer.scale_grad_by_freq
    return None, torch.ops.aten.embedding_dense_backward(gradient, x, *sizes) if wanted[1] else None, None


def _add(layer: Any, weight: torch.Tensor, gradient: torch.Tensor, x: torch.Tensor) -> bool:
    """Add the gradient of a layer's weight to that of earlier passes. Returns whether that was possible."""
    total = weight.grad
    if total is None or isinstance(total, TensorPart) or total.dtype != gradient.dtype or weight._backward_hooks:
        return False
    if not internals.is_checkpoint_valid() or not is_ordinary_backward(gradient):
        return False  # `autograd.grad`, or a pass for only some inputs
    if isinstance(layer, torch.nn.Linear):
        add_matmul(total, gradient.reshape(-1, layer.out_features).T, x.reshape(-1, layer.in_features))
    elif type(layer) is torch.nn.Embedding and layer.padding_idx is None and not layer.scale_grad_by_freq:
        total.index_add_(0, x.reshape(-1), gradient.reshape(-1, layer.embedding_dim))
    else:
        return False
    for hook in (weight._post_accumulate_grad_hooks or {}).values():
        hook(weight)
    return True


_FORMULAS: Mapping[type[torch.nn.Module], Callable[..., Gradients]] = {
    torch.nn.Linear: _linear,
    Linear: _linear,
    torch.nn.Conv1d: _convolution,
    torch.nn.Conv2d: _convolution,
    torch.nn.Conv3d: _convolution,
    torch.nn.Embedding: _embedding,
}
"""The gradients, given a layer, the gradient of its output, its input, its weight, and which are needed: torch's own.
"""


def _has_formula(module: Any) -> bool:
    """False for derived classes and for layers with a replaced forward, because these may compute anything."""
    if type(module) not in _FORMULAS or "forward" in vars(module) or module.weight.is_complex():
        return False
    if isinstance(module, torch.nn.Embedding):
        return not module.sparse and module.max_norm is None
    return getattr(module, "padding_mode", "zeros") == "zeros" and not isinstance(getattr(module, "padding", 0), str)
