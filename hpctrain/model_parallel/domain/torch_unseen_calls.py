"""Brings the calls that torch hides from a `TorchFunctionMode` under the rules of `torch_slabs`.

An `autograd.Function` has its own backward pass, and TorchScript runs outside Python: both get all rows. A checkpoint
calls its function again in the backward pass, after the mode has ended: it enters the mode again.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch.utils.checkpoint import CheckpointFunction, checkpoint

from hpctrain.model_parallel.domain.torch_gathered import GatheredCall
from hpctrain.model_parallel.domain.torch_rows import rows_of
from hpctrain.model_parallel.domain.torch_slabs import RowsMode
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_operator import apply_operator, apply_transposed
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_autograd import eager_frame
from hpctrain.torch_support.torch_function_aliases import redirect
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

CURRENT_MODE: ContextVar[RowsMode | None] = ContextVar("the mode of the running pass", default=None)
_BEING_APPLIED: ContextVar[type | None] = ContextVar("the Function whose context is created next", default=None)

# These Functions of torch only attach backward hooks, and in older versions save the inputs of a checkpoint.
_TAKE_ROWS = "hpctrain.", "torch.nn.modules.", "torch.utils.checkpoint"


@contextmanager
def computing_rows(mode: RowsMode) -> Iterator[None]:
    """Context of a forward pass in this mode."""
    with ExitStack() as stack:
        if CURRENT_MODE.get() is None:
            stack.enter_context(patches.seeing_calls(_apply_function, _call_script, _begin_checkpoint, _begin_function))
        if torch.is_inference_mode_enabled():  # its tensors do not count their changes, which a `CopyLink` needs
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.no_grad())
        stack.callback(CURRENT_MODE.reset, CURRENT_MODE.set(mode))
        with mode:
            yield


@eager_frame
def _apply_function(kind: type, apply: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    mode = CURRENT_MODE.get()
    if mode and kind is CheckpointFunction:
        function, preserve_rng_state, *inputs = args
        if any(x.requires_grad for x in tensors_in(inputs)):
            return checkpoint(function, *inputs, use_reentrant=False, preserve_rng_state=preserve_rng_state)
    elif mode and _needs_all_rows(kind):
        token = _BEING_APPLIED.set(kind)
        try:
            return _as_one_process(mode, kind.__name__, apply, args, kwargs)
        finally:
            _BEING_APPLIED.reset(token)
    return apply(*args, **kwargs)


def _needs_all_rows(kind: type) -> bool:
    return issubclass(kind, torch.autograd.Function) and not kind.__module__.startswith(_TAKE_ROWS)


def _begin_function(kind: type, context: Any) -> None:
    """A call that `_apply_function` has not announced comes from an alias."""
    mode = CURRENT_MODE.get()
    if _BEING_APPLIED.get() is kind:
        _BEING_APPLIED.set(None)
    elif mode and _needs_all_rows(kind):
        redirect(kind, context, partial(_view_of_rows, mode))


def _view_of_rows(mode: RowsMode, x: torch.Tensor) -> torch.Tensor:
    with internals.DisableTorchFunction():
        view, rows = x.view_as(x), rows_of(x)
        return mode.mark(view, rows) if rows else view


def _call_script(script: Any, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    mode = CURRENT_MODE.get()
    if mode is None or not any(map(rows_of, tensors_in((args, kwargs)))):
        return call(*args, **kwargs)
    return _as_one_process(mode, f"{script.name} (TorchScript)", call, args, kwargs)


def _as_one_process(mode: RowsMode, name: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    with internals.DisableTorchFunction():
        call = GatheredCall(mode, name, args, kwargs)
    results = function(*call.args, **call.kwargs)
    with internals.DisableTorchFunction():
        return call.finish(each_tensor(results, partial(_with_whole_gradient, mode, call)))


def _with_whole_gradient(mode: RowsMode, call: GatheredCall, result: torch.Tensor) -> torch.Tensor:
    """A backward pass need not be linear, so it gets the gradient of one process, and not a rank's term of it."""
    operator = Operator(backward=mode.mean_of)
    if result.layout != torch.strided:
        return result
    if type(result) is torch.Tensor and not call.is_argument(result):
        return apply_operator(operator, result)
    if result.grad_fn:  # a new tensor would lack its class, or not be the argument that was changed in place
        result.register_hook(lambda term: term if term is None else apply_transposed(operator, term))  # type: ignore[no-untyped-call]
    return result


def _begin_checkpoint(begin: Callable[..., Any], function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    mode = CURRENT_MODE.get()
    if mode is None:
        return begin(function, *args, **kwargs)
    # Hooks for saved tensors, such as those of an outer checkpoint, return the inputs as new objects without marks.
    given = args[0] if isinstance(args[0], tuple) else args  # before torch 2.14 they follow the options
    rows_of_inputs = [rows_of(x) for x in given if isinstance(x, torch.Tensor)]

    def compute_again(*inputs: Any, **named: Any) -> Any:
        for x, rows in zip(filter(torch.is_tensor, inputs), rows_of_inputs, strict=True):
            if rows:
                mode.mark(x, rows)
        with computing_rows(mode):
            return mode.with_hooks(mode, partial(function, *inputs, **named))

    return _saving_rows(begin(compute_again, *args, **kwargs))


def _saving_rows(steps: Generator[None]) -> Generator[None]:
    """The first step of a checkpoint saves its inputs. Hooks for saved tensors must see their true shapes."""
    with internals.DisableTorchFunction():
        next(steps)
    with closing(steps):
        yield
        yield from steps
