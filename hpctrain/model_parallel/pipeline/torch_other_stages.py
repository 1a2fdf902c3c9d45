"""Weights that other stages of a pipeline have, and what a loop computes from them.

They keep their identity and shape, so `parameters()` lists the whole model on every rank. All ranks run the same loop,
so the stage that has a weight does to it what the loop says, and here these operations only compute shapes. Whatever
needs the values raises ModelError: reading one, writing it into another tensor, or a gradient that depends on it.

A sum of terms for single weights, such as a penalty, has no value on any rank. But the gradient of each term does not
depend on the others, so `backward()` of the sum is that of the terms of this stage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from math import nan
from typing import TYPE_CHECKING, Any, NoReturn, Protocol
from weakref import ref

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support.operations import CONVERSIONS, PRODUCTS, unroll_foreach
from hpctrain.torch_support.torch_grad_dtype import assign_gradients
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain
from hpctrain.torch_support.tracing.torch_deferred_init import leave_without_memory
from hpctrain.torch_support.tracing.torch_init_recorder import exchange
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.torch_finite_weights import FiniteWeights

Function = Callable[..., Any]
Compute = Callable[[Function, tuple[Any, ...], Mapping[str, Any]], Any]

_IN_PASS: ContextVar[Compute | None] = ContextVar("computes with weights of other stages", default=None)
_WRITING = {"__setitem__", "data=", *(f"__i{name}__" for name in ("add", "sub", "mul", "truediv", "pow", "and", "or"))}
_CONVERTING = CONVERSIONS | {"type_as"}
_RANDOM = {
    *("bernoulli", "bernoulli_", "cauchy_", "dropout", "exponential_", "geometric_", "kaiming_uniform_", "log_normal_"),
    *("normal_", "rand_like", "randint_like", "randn_like", "random_", "uniform_"),
}
_SUMS = {"add", "radd", "sub", "rsub"}
_JOINING = {"cat", "concat", "stack"}
_LINEAR = {"clone", "div", "mean", "mul", "neg", "reshape", "squeeze", "sum", "truediv", "view"}
_OF_EACH_ELEMENT = PRODUCTS | {"truediv"}


class OwnStage(Protocol):
    """What the weights of other stages, and copies of the model, ask of this rank's `LoopStage`."""

    finite: FiniteWeights | None

    def refuse(self, message: str) -> ModelError: ...

    def is_copy(self, module: Any) -> bool: ...

    def whole_copy(self, copy: Any, action: str, *, rank0_only: bool | None) -> AbstractContextManager[None]: ...


class OfOtherStage(TensorPart):
    """A parameter or buffer of another stage, or a result that depends on one.

    Attributes:
        weights_name: the name of that parameter or buffer.
        real_device: its device; results are on the device "meta".
        stage: of this rank, which tells the other ranks of a refusal.
        is_copy: whether it is a buffer that keeps its memory, because chunks compute with it to learn shapes.
        own_terms: of a sum, those that this stage can differentiate.
        own_elements: of the result of `cat` or `stack`, those that this stage has, 1-D.
        origin: of a result, the parameter or buffer with which it may share memory.
        is_alias: whether it has all values of its `origin`, as `p.data` has.
        answers: of the result of a test such as `isfinite`, that of "all" or "any"; see `FiniteWeights`.
    """

    precedence = 100
    is_of_other_stage = True
    weights_name: str
    real_device: torch.device
    stage: ref[OwnStage] | None = None
    is_copy: bool = False
    own_terms: torch.Tensor | None = None
    own_elements: torch.Tensor | None = None
    origin: torch.Tensor | None = None
    is_alias: bool = False
    answers: Mapping[str, bool] = {}

    def refusal(self, operation: str) -> str:
        """For any operation."""
        return (
            f'{operation} needs the values of "{self.weights_name}", but another stage of the pipeline has them. Read '
            "or save the whole model inside `with hpctrain.consensus(model):`, which all ranks enter. Outside of it, "
            "model.state_dict() has the weights of this stage. hpctrain.state_dict(model, optimizer) has those of all, "
            "and the state of the optimizer. For a moving average, make a copy.deepcopy(model) after distribute()"
        )

    def refuse(self, operation: str) -> NoReturn:
        """The ranks that have the weight raise at their next call of hpctrain."""
        stage, message = self.stage and self.stage(), self.refusal(operation)
        raise stage.refuse(message) if stage else ModelError(message)

    def describe(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """A result seems to be on the device that it would be on."""
        name = name_of(func)
        if name == "grad=":
            with plain():
                assign_gradients([(self, args[1])])
            return None
        return self.real_device if name == "device" else super().describe(func, args, kwargs)

    def compute(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """See the top of this file; in a pass, see `computing_with`."""
        name = name_of(func)
        first = next(tensors_in([kwargs.get("out"), args, kwargs]))
        if name.startswith("new_") or (name in _CONVERTING and not isinstance(first, OfOtherStage)):
            return _call(func, args, kwargs, _empty_like)  # only dtype and device count
        if in_pass := _IN_PASS.get():
            return in_pass(func, args, kwargs)
        if name == "__deepcopy__":
            return args[1].setdefault(id(self), self._copy())
        if name == "backward":
            return self._backward(func, args, kwargs)
        if name.startswith("_foreach_") and len(args[0]) > 1:
            return unroll_foreach(func, args, kwargs)
        if name in _RANDOM:  # later random numbers are those of one process
            _call(func, args, kwargs, lambda x: torch.zeros(x.shape, dtype=x.dtype, device=x.device))
        if "out" in kwargs or name in _WRITING or (name.endswith("_") and not name.endswith("__")):
            return self._write(first, func, args, kwargs)
        if name in _CONVERTING:
            return self._convert(func, args, kwargs)
        if name in self.answers and len(args) == 1 and not kwargs:
            return torch.tensor(self.answers[name], device=self.real_device)
        result = self._apart(func, args, kwargs)
        self._pass_on_answers(name, result)
        return result

    @property
    def _weights(self) -> torch.Tensor:
        return self if self.origin is None else self.origin

    @property
    def _finite(self) -> FiniteWeights | None:
        stage = self.stage and self.stage()
        return stage.finite if stage else None

    def _pass_on_answers(self, name: str, result: Any) -> None:
        """Follow a check such as `(~p.detach().isfinite()).any()`, of which `name` is one operation."""
        has_all_values = self.origin is None or self.is_alias
        if name in ("data", "detach"):
            result.is_alias = has_all_values
        elif name in ("isfinite", "isinf", "isnan") and has_all_values and self._finite:
            result.answers = self._finite.answers(self._weights, name)
        elif name in ("__invert__", "logical_not"):
            opposite = {"all": "any", "any": "all"}
            result.answers = {opposite[reduction]: not answer for reduction, answer in self.answers.items()}

    def _apart(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """An operation that returns new tensors."""
        name, operands = name_of(func), [*tensors_in([args, kwargs])]
        operation = name.strip("_")
        unknown = [x for x in operands if isinstance(x, OfOtherStage)]
        known = [x for x in operands if not isinstance(x, OfOtherStage)]
        result = self._shapes(func, args, kwargs)
        if operation in _JOINING and known and not any(map(_has_own, unknown)):
            result.own_elements = torch.cat([x.reshape(-1) for x in known])
        elif any(x.own_elements is not None for x in unknown):
            self._of_elements(result, func, args, kwargs)
        elif any(x.requires_grad for x in tensors_in(result)) and any(map(_has_own, operands)):
            if not _is_linear(operation, args, operands, unknown):
                self.refuse(name)
            result.own_terms = _call(func, args, kwargs, _own_terms)
        return result

    def _result(self, shape: torch.Tensor, device: torch.device | None = None) -> OfOtherStage:
        OfOtherStage.mark(
            shape, weights_name=self.weights_name, real_device=device or self.real_device, stage=self.stage
        )
        assert isinstance(shape, OfOtherStage)
        shape.origin = self._weights
        return shape

    def _shapes(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The results without their values."""
        name = name_of(func)
        try:
            result = func(*each_tensor(args, _shape_of), **each_tensor(kwargs, _shape_of))
        except (RuntimeError, TypeError, ValueError):  # how torch says that it needs values
            result = None
        if name in ("__reduce_ex__", "grad") or next(tensors_in(result), None) is None:
            self.refuse("torch.save" if name == "__reduce_ex__" else name)
        return each_tensor(result, self._result)

    def _copy(self) -> torch.Tensor:
        copy = torch.nn.Parameter(torch.empty(0)) if isinstance(self, torch.nn.Parameter) else torch.empty(0)
        copy.requires_grad_(False).data = filled(self, self.dtype, nan)
        result = self._result(copy.requires_grad_(self.requires_grad))
        result.origin = None
        return result

    def _convert(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """`model.to(device)` keeps a parameter that is there already."""
        source = args[0]
        empty = _empty_like(source)
        like = _call(func, (empty, *args[1:]), kwargs, _empty_like)
        if like is empty:
            return source
        result = self._result(_shape_of(source).to(like.dtype), like.device)
        for kind in ("own_terms", "own_elements"):
            if (own := getattr(source, kind)) is not None:
                setattr(result, kind, own.to(like))
        return result

    def _backward(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        roots = [*tensors_in(args[0])]
        if any(root.numel() != 1 for root in roots) or next(tensors_in([args[1:], kwargs]), None) is not None:
            self.refuse("backward")
        own = [root.own_terms if isinstance(root, OfOtherStage) else root for root in roots]
        if terms := [root for root in own if root is not None and root.requires_grad]:
            torch.autograd.backward(terms, retain_graph=kwargs.get("retain_graph"))

    def _write(self, target: torch.Tensor, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """An operation in place."""
        name = name_of(func)
        operands = [*tensors_in([args, kwargs])]
        is_recorded = torch.is_grad_enabled() and name != "data=" and any(x.requires_grad for x in operands)
        if is_recorded and target.numel() == 1 and not isinstance(target, torch.nn.Parameter) and not kwargs:
            # as in `penalty += ...`
            apart = getattr(torch.Tensor, name.replace("__i", "__").removesuffix("_" * (name[-2] != "_")), None)
            if apart is not None and apart is not func:
                result = apart(target.clone(), *args[1:])
                OfOtherStage.mark(target, **{"own_terms": None, **vars(result)})
                with plain():
                    return target.requires_grad_()
        if not isinstance(target, OfOtherStage) or (is_recorded and any(map(_has_own, operands))):
            self.refuse(name)
        target.answers = {}
        if target._finite:
            target._finite.forget(target._weights)
        if target.is_copy and sum(isinstance(x, OfOtherStage) for x in operands) == 1:
            with plain():
                return func(*args, **kwargs)
        return None if name in ("__setitem__", "data=") else target

    def _of_elements(self, result: Any, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        """Give `result` its own terms or elements. Raises ModelError if they need those of other stages."""
        name, own = name_of(func), self.own_elements
        operation = name.strip("_")
        options = [option for option in (*args[1:], *kwargs.values()) if option is not None and option is not False]
        if own is None or len([*tensors_in([args, kwargs])]) > 1:
            self.refuse(name)
        elif operation in _OF_EACH_ELEMENT:
            result.own_elements = func(own, *args[1:], **kwargs)
        elif operation in ("sum", "mean") and not options:
            result.own_terms = own.sum() / (self.numel() if operation == "mean" else 1)
        elif operation.endswith("norm") and options == [1] and kwargs.get("dim") is None:
            result.own_terms = own.abs().sum()
        else:
            self.refuse(name)


def _is_linear(operation: str, args: tuple[Any, ...], operands: list[torch.Tensor], unknown: list[Any]) -> bool:
    """Whether an operation is linear in all that is unknown or differentiated."""
    if operation in _SUMS:
        return True
    others = [x for x in operands if x is not unknown[0]]
    if len(others) != len(operands) - 1 or any(x.requires_grad or isinstance(x, OfOtherStage) for x in others):
        return False
    return operation in ("mul", "rmul") or (operation in _LINEAR and bool(args) and args[0] is unknown[0])


def _has_own(tensor: torch.Tensor) -> bool:
    """Whether this stage would compute gradients from it."""
    if isinstance(tensor, OfOtherStage):
        return tensor.own_terms is not None or tensor.own_elements is not None
    return tensor.requires_grad


def _own_terms(tensor: OfOtherStage) -> torch.Tensor:
    return filled(tensor, tensor.dtype, 0.0) if tensor.own_terms is None else tensor.own_terms


def _shape_of(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta", requires_grad=tensor.requires_grad)


def _empty_like(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(0, dtype=tensor.dtype, device=tensor.device)


def _call(func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any], instead: Callable[[Any], Any]) -> Any:
    """Call with other tensors for those of other stages."""
    args, kwargs = each_tensor((args, kwargs), lambda x: instead(x) if isinstance(x, OfOtherStage) else x)
    return func(*args, **kwargs)


@contextmanager
def computing_with(compute: Compute | None) -> Iterator[None]:
    """Context of a pass, in which `compute` gets the operations that need values of other stages."""
    token = _IN_PASS.set(compute)
    try:
        yield
    finally:
        _IN_PASS.reset(token)


def can_be_nan(tensor: torch.Tensor) -> bool:
    """Whether NaN can stand for its values, so that a stage notices when it uses them."""
    return tensor.is_floating_point() or tensor.is_complex()


def filled(tensor: torch.Tensor, dtype: torch.dtype, number: float) -> torch.Tensor:
    """A tensor of the same shape with a single number in memory; 0 if it is not of floating point."""
    number = number if dtype.is_floating_point or dtype.is_complex else 0
    return torch.full((), number, dtype=dtype, device=tensor.device).expand(tensor.shape)


def stage_of(module: torch.nn.Module) -> OwnStage | None:
    """This rank's stage of a module, or of its original; None if it has all parameters."""
    stages = (p.stage() for p in module.parameters() if isinstance(p, OfOtherStage) and p.stage)
    return next(stages, None)


def shape_only(tensor: torch.Tensor, name: str, stage: ref[OwnStage] | None = None) -> torch.Tensor:
    """Stands for a tensor like this one that another stage computes; `name` is used in messages."""
    result = _shape_of(tensor)
    OfOtherStage.mark(result, weights_name=name, real_device=tensor.device, stage=stage)
    return result


def give_away(tensor: torch.Tensor, name: str, stage: ref[OwnStage] | None = None, *, is_copy: bool = False) -> None:
    """Free the values of a parameter or buffer of another stage; `name` is used in messages."""
    leave_without_memory(tensor)
    if not is_copy:
        tensor.data = filled(tensor, tensor.dtype, nan)
    OfOtherStage.mark(tensor, weights_name=name, real_device=tensor.device, stage=stage, is_copy=is_copy)


def forget_derived(modules: Iterable[torch.nn.Module]) -> None:
    """Also give away what hooks compute from parameters of other stages: `weight` from `weight_orig` or `weight_v`."""
    for module in modules:
        for name, parameter in module._parameters.items():
            derived = name.rpartition("_")[0]
            if isinstance(parameter, OfOtherStage) and torch.is_tensor(values := vars(module).get(derived)):
                vars(module)[derived] = shape_only(values, parameter.weights_name, parameter.stage)


def take_back(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Undo `give_away`."""
    OfOtherStage.unmark(tensor, *(name for name in OfOtherStage.__annotations__ if name in vars(tensor)))
    if tensor.is_meta:  # a result that the loop has made a buffer, as pruning does
        exchange(tensor, values)
    else:
        tensor.data = values
