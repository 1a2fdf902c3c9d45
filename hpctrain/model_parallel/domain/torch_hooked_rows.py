"""Shows the user's hooks whole images, while each rank of the domain axis computes some rows of them.

Every rank runs a hook with all rows of all samples, but its loss is that of some samples. So what a hook computes may
go on in the model, or be logged; in the loss it would count once for each rank, and is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, NoReturn

import numpy as np
import torch

from hpctrain.assembly.lockstep import require_in_step
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.model_parallel.domain.torch_rows import Rows, rows_of
from hpctrain.model_parallel.domain.torch_slabs import RowsMode
from hpctrain.model_parallel.parts.torch_kept_activations import KeptActivations
from hpctrain.model_parallel.parts.torch_user_hooks import Conversions, HookedCall, ShownTensors, by_path, has_hooks
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_IN_LOSS = (
    "with domain=..., the loss uses an activation that a hook has kept, but each rank has it for all samples, and "
    "computes the loss of some: return it from the model as a further output, (samples, ...), which loss_fn then gets "
    "for its own samples. To log it, use detach()"
)


def compute_hooked(
    model: torch.nn.Module, groups: Sequence[Group], mode: RowsMode, forward: Callable[[], Any], shown: ShownTensors
) -> Any:
    """The result of a `forward` pass of `model` in `mode`. All ranks of the `groups`: domain and tensor.

    `shown`: common with the tensor axis, because a change in place must pass the conversions of both in their order.
    """
    modules = [*model.named_modules()]
    hooked = [has_hooks(module) for _, module in modules]
    for group in groups:
        if require_in_step(group, "a forward pass of the model", any(hooked)):  # a logger's are on one rank
            hooked = group.all_reduce(np.array(hooked, np.int8), Op.MAX).tolist()
    if not any(hooked):
        return forward()
    with_hooks = partial(_show_wholes, [*compress(modules, hooked)], shown)
    outputs = with_hooks(mode, forward)
    mode.with_hooks = with_hooks
    return outputs


def _show_wholes(
    modules: Sequence[tuple[str, torch.nn.Module]], shown: ShownTensors, mode: RowsMode, forward: Callable[[], Any]
) -> Any:
    this = _Pass(mode, shown)
    calls = [_RowsCall(name, module, this) for name, module in modules]
    try:
        outputs = forward()
        this.shown.end_pass()
    finally:
        this.is_running = False
        shown.end_pass(has_raised=True)
        for call in calls:
            call.remove()
    for output in tensors_in(outputs):
        HookedActivation.unmark(output, "_pass")
    return outputs


@contextmanager
def hiding_rows(kept: KeptActivations) -> Iterator[None]:
    """Context of a pass, after which the rows that the model has kept are `KeptRows`."""
    kept.begin_pass()
    try:
        yield
    finally:
        hidden = {}
        with internals.DisableTorchFunction():
            for _, name, own in kept.new():
                if rows_of(own):
                    hidden[id(own)] = own.detach()
                    KeptRows.mark(hidden[id(own)], _variable=name)
            kept.end_pass(hidden)


class KeptRows(TensorPart):
    """The rows of this rank, of an activation that the model has put into an attribute or a list."""

    _variable: str

    def refusal(self, operation: str) -> str:
        """For everything."""
        return (
            f'with domain=..., {operation} got an activation that the model keeps in "{self._variable}", of which each '
            "rank has some rows or positions: return it from the model as a further output, (samples, ...), or log it "
            "in a forward hook"
        )


@dataclass
class _Pass:
    mode: RowsMode
    shown: ShownTensors
    is_running: bool = True


class HookedActivation(TensorPart):
    """An activation with a graph that a hook has got, or something computed from it. It has all its values."""

    precedence = -1  # it is computed as an ordinary tensor, so other kinds come first
    _pass: _Pass

    @eager
    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Any function."""
        with plain():
            if name_of(func) in ("__deepcopy__", "__reduce_ex__"):
                return func(self.detach(), *args[1:])
            results = func(*args, **kwargs)
            for result in tensors_in(results):
                if result.grad_fn is not None and not isinstance(result, TensorPart):
                    HookedActivation.mark(result, _pass=self._pass)
                    if not self._pass.is_running:
                        result.register_hook(_refuse_gradient)  # type: ignore[no-untyped-call]
        return results

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """With its values."""
        return repr(self.detach())


def _refuse_gradient(_: torch.Tensor) -> NoReturn:
    raise ModelError(_IN_LOSS)


@dataclass(frozen=True)
class _AllRows:
    """Gradients are terms of a sum over ranks, of a loss scaled by their number: their mean is that of one process."""

    this: _Pass
    rows: Rows | None
    label: str

    def whole(self, own: torch.Tensor) -> torch.Tensor:
        with internals.DisableTorchFunction():
            whole = self.this.mode.whole(own, self.rows).clone() if self.rows else own.clone()
            if whole.requires_grad:
                HookedActivation.mark(whole, _pass=self.this)
        return whole

    def own(self, whole: torch.Tensor) -> torch.Tensor:
        mode, rows = self.this.mode, self.rows
        if rows and (whole.dim() < -rows.dim or whole.shape[rows.dim] != rows.merged * rows.height):
            raise ModelError(
                f"with domain=..., a hook must not change the number of rows or positions of {self.label}, dim "
                f"{rows.dim} of {tuple(whole.shape)}: do that in a layer"
            )
        with internals.DisableTorchFunction():
            whole = apply_operator(Operator(backward=mode.mean_of), whole)
            return mode.mark(mode.own_part(rows, whole).clone(), rows) if rows else whole.clone()


class _RowsCall(HookedCall):
    """The calls of a module with hooks, in one pass."""

    is_for_hooks = True

    def __init__(self, name: str, module: torch.nn.Module, this: _Pass) -> None:
        super().__init__(name, module, this.shown)
        self._pass = this

    @eager
    def call(self, *args: Any, **kwargs: Any) -> Any:
        return self.call_with_wholes(args, kwargs)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        if self._of_inputs is None:
            return self._inner_forward(*args, **kwargs)
        return self.forward_of_wholes(self._inner_forward, self._of_inputs, args, kwargs)

    def conversions(self, nest: Any) -> Conversions:
        return {
            path: _AllRows(self._pass, rows_of(x), f'"{self.name}"' if self.name else "the model")
            for path, x in by_path(nest)
            if type(x) is torch.Tensor or isinstance(x, HookedActivation)
            if rows_of(x) or x.requires_grad
        }
