"""Layers and loss for classes that are divided among the ranks of the tensor axis, in torch.

An example are the tokens of a large vocabulary. `hpctrain.nn.embedding` and `hpctrain.nn.loss` compute the same in a
simpler form. Imported only if torch is used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.nn.loss import SplitClasses, weighted_targets
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_operator import apply_operator, apply_transposed
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, is_transformed


class SplitEmbedding(torch.nn.Embedding):
    """A vector for each token; each rank has the vectors of some tokens. The weights are not initialised."""

    def __init__(self, axis: TensorAxis, tokens: Part, width: int, dtype: torch.dtype) -> None:
        """`tokens`: those of this rank, a block of all."""
        super().__init__(tokens.size, width, _weight=torch.empty(tokens.size, width, dtype=dtype))
        self._first, self._num_tokens = tokens.ranges[0].start, tokens.length
        self._after = axis.made_by_all

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From (n, positions) int64 to (n, positions, width). Raises IndexError, on all ranks, for unknown tokens."""
        rows = input - self._first
        elsewhere = (rows < 0) | (rows >= self.num_embeddings)
        elsewhere &= (input >= 0) & (input < self._num_tokens)  # torch refuses tokens that no rank has below
        vectors = torch.nn.functional.embedding(rows.masked_fill(elsewhere, 0), self.weight)
        if self.padding_idx is not None:  # no gradient for this token
            vectors = torch.where((input == self.padding_idx).unsqueeze(-1), vectors.detach(), vectors)
        return apply_operator(self._after, vectors.masked_fill(elsewhere.unsqueeze(-1), 0))

    @classmethod
    def take(cls, layer: Any, axis: TensorAxis, tokens: Part, width: Part, *, gathers: bool) -> Callable[[], None]:
        """Convert an ordinary embedding, whose weight is already that of this rank: some tokens, or a part of all.

        `gathers`: each rank gets whole vectors. Returns a function that undoes this.
        """
        sizes = layer.num_embeddings, layer.embedding_dim
        layer.num_embeddings, layer.embedding_dim = tokens.size, width.size
        layer._first, layer._num_tokens, layer.__class__ = tokens.ranges[0].start, tokens.length, cls
        _, layer._after = axis.around_linear(tokens, width, gathers)
        return partial(cls._give_back, layer, sizes)

    def _give_back(self, sizes: tuple[int, int]) -> None:
        del self._first, self._num_tokens, self._after
        self.num_embeddings, self.embedding_dim = sizes
        self.__class__ = torch.nn.Embedding  # type: ignore[assignment]


def split_cross_entropy(
    outputs: torch.Tensor,
    targets: torch.Tensor,
    classes: SplitClasses,
    label_smoothing: float = 0.0,
    weights: torch.Tensor | None = None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Summed loss and number of correct predictions, for the logits of this rank's classes, (n, ..., own classes).

    Targets are int64 class numbers among all, (n,) or (n, positions). All ranks of the axis.
    """
    positions = targets.numel() // max(len(targets), 1) or 1
    flat = outputs.reshape(-1, outputs.shape[-1])
    loss, num_right, _ = _SplitCrossEntropy.apply(  # type: ignore[no-untyped-call,unused-ignore]
        flat if weights is None else flat.detach(), targets.reshape(-1), classes, label_smoothing
    )
    if weights is not None:
        loss = _losses(flat, targets.reshape(-1), classes, label_smoothing, weights).sum()
    return loss / positions, num_right if positions == 1 else num_right / positions


class SplitLogits(torch.Tensor):
    """Logits of this rank's classes, on the last dim. Only `cross_entropy` and `argmax` accept them."""

    classes: SplitClasses

    @classmethod
    def of(cls, logits: torch.Tensor, classes: SplitClasses) -> SplitLogits:
        """The same numbers as SplitLogits."""
        if compiler := sys.modules.get("torch._dynamo"):  # it would call functions that are refused
            compiler.config.nontraceable_tensor_subclasses.add(cls)
        with internals.DisableTorchFunctionSubclass():
            made = logits.as_subclass(cls)
        made.classes = classes
        return made

    def plain(self) -> torch.Tensor:
        """The same numbers as an ordinary tensor."""
        with internals.DisableTorchFunctionSubclass():
            return self.as_subclass(torch.Tensor)

    def _best_class(self, dim: int | None = None, keepdim: bool = False) -> torch.Tensor | None:
        """Among those of all ranks, which must all call it. None for another dim than that of the classes."""
        logits, axis = self.plain().detach(), self.classes.axis
        if dim not in (-1, logits.dim() - 1):
            return None
        largest, first = logits.flatten(0, -2).max(1)
        own = torch.stack([largest.double(), (first + self.classes.own.start).double()], 1)
        of_ranks = axis.gather(own).reshape(len(own), axis.size, 2)
        best: torch.Tensor = of_ranks[:, :, 1].gather(1, of_ranks[:, :, 0].argmax(1, keepdim=True)).long()
        return best.reshape(*logits.shape[:-1], *[1] * keepdim)

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        own = self.classes.own
        return f"SplitLogits({tuple(self.shape)}, classes {own.start} to {own.stop - 1} of {self.classes.number})"

    @classmethod
    @eager
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch instead of `func`."""
        name = getattr(func, "__name__", "")
        if name == "argmax" and (best := args[0]._best_class(*args[1:], **(kwargs or {}))) is not None:
            return best
        if name not in _OF_SPLIT_LOGITS:
            raise ModelError(
                f"{name}() got the logits of only some classes, because the last layer is divided by classes(): "
                "compute the loss with hpctrain.cross_entropy(outputs, targets), or place the last layer with "
                "column(gather=True)"
            )
        with internals.DisableTorchFunctionSubclass():
            result = func(*args, **(kwargs or {}))
        its = args[0]
        if not isinstance(result, torch.Tensor):
            return result
        if result.shape[-1:] != its.shape[-1:]:
            raise ModelError(
                f"{name}() would select some classes of each rank: pass all of them to hpctrain.cross_entropy"
            )
        return cls.of(result, its.classes)


_OF_SPLIT_LOGITS = {
    *("__get__", "__len__", "size", "dim", "numel", "element_size", "is_floating_point", "requires_grad_"),
    *("__getitem__", "detach", "clone", "contiguous", "float", "double", "to", "retain_grad"),
}
"""Functions allowed on split logits: those that read attributes, and those that keep all classes."""


@eager
def cross_entropy(
    outputs: torch.Tensor,
    targets: torch.Tensor,
    *,
    label_smoothing: float = 0.0,
    ignore_index: int = -100,
    reduction: str = "mean",
) -> torch.Tensor:
    """Compute the cross-entropy loss, also from the logits of a last layer that `classes()` splits among ranks.

    For ordinary logits, it computes the same as `torch.nn.functional.cross_entropy`, except that the classes are in the
    last dimension. For split logits, all ranks that share the layer must call this, and they all get the same loss.

    Args:
        outputs: the logits, with the shape (n, ..., classes).
        targets: the class numbers as int64, with the shape (n, ...). They count all classes, and not only those of this
            rank.
        label_smoothing: the fraction of each target that is spread evenly over all classes, from 0 to 1.
        ignore_index: positions with this target do not count.
        reduction: "mean" or "sum" over the positions that count. "none" gives the loss of each position, which is 0 for
            an ignored position.

    Returns:
        The loss, as a tensor.

    Raises ModelError if the shapes do not fit. A target that is no class number raises ModelError or an error of torch.

    Example:
        placements = {"2": hpctrain.classes()}
        model, optimizer = hpctrain.distribute(model, optimizer, tensor=2, placements=placements, example_inputs=x)
        loss = hpctrain.cross_entropy(model(x), y, label_smoothing=0.1)
        loss.backward()
    """
    if internals.is_function_mode_enabled() and not torch.compiler.is_compiling():  # it sees one function
        named: dict[str, Any] = {"label_smoothing": label_smoothing, "ignore_index": ignore_index}
        return torch.overrides.handle_torch_function(cross_entropy, (), outputs, targets, reduction=reduction, **named)
    if outputs.shape[:-1] != targets.shape:
        raise ModelError(
            "hpctrain.cross_entropy needs logits (n, ..., classes) and targets (n, ...), but got "
            f"{tuple(outputs.shape)} and {tuple(targets.shape)}"
        )
    if reduction not in ("mean", "sum", "none"):
        raise ModelError(f'hpctrain.cross_entropy: reduction="{reduction}" is neither "mean" nor "sum" nor "none"')
    if not isinstance(outputs, SplitLogits):
        flat, wanted = outputs.reshape(-1, outputs.shape[-1]), targets.reshape(-1)
        options: dict[str, Any] = {"label_smoothing": label_smoothing, "ignore_index": ignore_index}
        loss = torch.nn.functional.cross_entropy(flat, wanted, reduction=reduction, **options)
        return loss.view(targets.shape) if reduction == "none" else loss
    classes, logits = outputs.classes, outputs.plain()
    counted = targets != ignore_index
    # Under vmap, neither shapes nor the code may depend on values; on a GPU, the host would wait for them.
    if is_transformed() or logits.is_cuda or reduction == "none":
        each = _losses(logits, targets * counted, classes, label_smoothing).masked_fill(~counted, 0)
        return each if reduction == "none" else each.sum() / counted.sum() if reduction == "mean" else each.sum()
    wanted = targets[counted]
    if len(wanted) and not 0 <= int(wanted.min()) <= int(wanted.max()) < classes.number:
        raise ModelError(
            f"targets are between {int(wanted.min())} and {int(wanted.max())}, but there are {classes.number} classes"
        )
    rows = logits[counted]
    rows = rows.float() if rows.itemsize == 2 else rows
    loss, *_ = _SplitCrossEntropy.apply(rows, wanted, classes, label_smoothing)  # type: ignore[no-untyped-call,unused-ignore]
    return loss / len(wanted) if reduction == "mean" else loss  # type: ignore[no-any-return]


def _losses(
    logits: torch.Tensor,
    targets: torch.Tensor,
    classes: SplitClasses,
    smoothing: float,
    weights: torch.Tensor | None = None,
) -> torch.Tensor:
    """The loss of each position, from functions of torch. Raises an error of torch for unknown classes."""
    axis, logits = classes.axis, logits.float() if logits.itemsize == 2 else logits
    one_each = axis.gathering(Part.of(axis.size, axis.size, axis.rank))
    logits = logits - apply_operator(one_each, logits.detach().amax(-1, keepdim=True)).amax(-1, keepdim=True)
    checked = torch.arange(classes.number, device=targets.device).index_select(0, targets.reshape(-1))
    if weights is None:
        wanted, mass = _distribution(checked.reshape(targets.shape), classes, smoothing, logits.dtype), 1
    else:
        own = torch.arange(classes.own.start, classes.own.stop, device=targets.device)
        wanted, mass = weighted_targets(own, checked, weights, smoothing)
    of_target = (logits * wanted).sum(-1)
    sums = apply_operator(_of_ranks(axis), torch.stack([logits.exp().sum(-1), of_target]))
    return mass * sums[0].log() - sums[1]


def _of_ranks(axis: TensorAxis) -> Operator:
    """The sum over the classes of all ranks, also if they divide positions between layers."""
    return Operator(forward=axis.sum, takes_stacks=True)


def _distribution(targets: torch.Tensor, classes: SplitClasses, smoothing: float, dtype: torch.dtype) -> torch.Tensor:
    """The wanted probabilities of this rank's classes, (..., own classes)."""
    own = torch.arange(classes.own.start, classes.own.stop, device=targets.device)
    return (targets.unsqueeze(-1) == own).to(dtype) * (1 - smoothing) + smoothing / classes.number


class _SplitCrossEntropy(torch.autograd.Function):
    """Its gradient is computed in place in the array of exponentials.

    The gradient is also a result, the third, so that autograd knows how it depends on the logits, which are not kept.
    """

    @staticmethod
    def forward(
        ctx: Any, logits: torch.Tensor, targets: torch.Tensor, classes: SplitClasses, smoothing: float
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        rows = torch.arange(len(logits), device=logits.device)
        is_here = (targets >= classes.own.start) & (targets < classes.own.stop)
        places = (targets - classes.own.start).masked_fill(~is_here, 0)
        largest, first = logits.max(1)
        gradient = (logits - largest[:, None]).exp_()
        of_target = logits[rows, places] * is_here
        if smoothing:
            of_target = (1 - smoothing) * of_target + smoothing / classes.number * logits.sum(1)
        statistics = [largest, gradient.sum(1), of_target, first + classes.own.start]
        statistics = classes.axis.gather(torch.stack([its.double() for its in statistics], 1))
        statistics = statistics.reshape(len(logits), classes.axis.size, 4)
        maximum, winner = statistics[:, :, 0].max(1)
        totals = (statistics[:, :, 1] * (statistics[:, :, 0] - maximum[:, None]).exp_()).sum(1)
        loss = (totals.log() + maximum - statistics[:, :, 2].sum(1)).sum().to(logits.dtype)
        gradient *= ((largest - maximum).exp_() / totals).to(gradient.dtype)[:, None]
        gradient[rows, places] -= is_here.to(gradient.dtype) * (1 - smoothing)
        if smoothing:
            gradient -= smoothing / classes.number
        ctx.save_for_backward(gradient, targets)
        ctx.set_materialize_grads(False)
        ctx.given = classes, smoothing
        num_right = (statistics[rows, winner, 3] == targets).sum(dtype=torch.float64)
        ctx.mark_non_differentiable(num_right)
        return loss, num_right, gradient

    @staticmethod
    def backward(
        ctx: Any, of_loss: torch.Tensor | None, _: None, of_gradient: torch.Tensor | None
    ) -> tuple[torch.Tensor | None, None, None, None]:
        (gradient, targets), (classes, smoothing) = ctx.saved_tensors, ctx.given
        of_logits = None if of_loss is None else gradient * apply_transposed(_of_ranks(classes.axis), of_loss)
        if of_gradient is not None:  # the derivative of the softmax
            softmax = gradient + _distribution(targets, classes, smoothing, gradient.dtype)
            mean = apply_operator(classes.axis.made_and_used_by_all, (softmax * of_gradient).sum(1, keepdim=True))
            second = softmax * (of_gradient - mean)
            of_logits = second if of_logits is None else of_logits + second
        return of_logits, None, None, None
