"""The user's hooks of parameters, which run before the gradients of replicas and micro-batches are added up.

A hook gets one term of that sum, as a `GradientTerm`. A linear function of each term, such as a mask or a factor, gives
the result of one process. Any other, such as `clamp`, does not, and raises ModelError; plain replicas run it as
torch's DDP does, with a warning. Each operation of a hook is tried once with random numbers to find out which it is.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import product
from operator import attrgetter
from typing import Any

import torch

from hpctrain.base.notes import warning
from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_hook_owners import is_users
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain, typed
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

Function = Callable[..., Any]

_KINDS_OF_HOOKS = "_backward_hooks", "_post_accumulate_grad_hooks"


class _Dependence(Enum):
    """How the result of an operation depends on a finite gradient."""

    NONE = 0
    LINEAR = 1
    OTHER = 2


@dataclass
class Terms:
    """What the gradient of a pass is a term of.

    Attributes:
        of_replicas: a mean over replicas.
        of_micro_batches: a sum over the passes of `forward_backward`.
        is_apart: whether `p.grad` lacks the gradients of earlier calls of backward().
        may_be_read: whether a hook that changes nothing may see the values of this rank, as with torch's DDP.
        warn: if given, it gets the message for the first hook that needs the whole gradient, and all of them run.
    """

    of_replicas: bool
    may_be_read: bool
    of_micro_batches: bool = False
    is_apart: Callable[[], bool] = bool
    warn: Callable[[str], None] | None = None
    has_warned: bool = False

    def reject(self, message: str) -> None:
        """Raise ModelError, or `warn`."""
        if self.warn is None:
            raise ModelError(message)
        if not self.has_warned:
            self.has_warned = True
            self.warn(warning("gradient-hook", message))


class _WrappingHooks(OrderedDict[int, Any]):
    """The hooks of a parameter, which are wrapped when they are registered: no other code runs before the first."""

    wrap: Callable[[Function], Function] | None = None

    def __setitem__(self, key: int, hook: Any) -> None:
        if self.wrap:
            if _is_of_split(hook):
                hook.hook = self.wrap(hook.hook)
            else:
                hook = self.wrap(hook)
        super().__setitem__(key, hook)


def _is_of_split(hook: Any) -> bool:
    """Whether it is the wrapper that a split parameter puts around the user's `hook`."""
    return not is_users(hook) and hasattr(hook, "hook")


def _wrapped(name: str, kind: str, terms: Terms, hook: Function) -> Function:
    is_new = not isinstance(hook, _Hook) and is_users(hook)
    return _Hook(hook, name, terms, gets_parameter=kind != "_backward_hooks") if is_new else hook


class GradientHooks:
    """Finds the hooks that the loop has registered, and wraps them."""

    def __init__(self, names: Sequence[str], parameters: Sequence[torch.Tensor], terms: Terms) -> None:
        self._names, self._parameters, self.terms = names, parameters, terms
        self._wrapping: list[_WrappingHooks] = []
        with plain():
            for kind, (name, parameter) in product(_KINDS_OF_HOOKS, zip(names, parameters, strict=True)):
                hooks = getattr(parameter, kind)
                if hooks is None or (not hooks and not isinstance(hooks, _WrappingHooks)):
                    setattr(parameter, kind, hooks := _WrappingHooks())
                if isinstance(hooks, _WrappingHooks):  # others must stay, for the handles that remove their hooks
                    hooks.wrap = partial(_wrapped, name, kind, terms)
                    self._wrapping.append(hooks)
        self.wrap()

    def _hooks(self) -> Iterator[tuple[str, str, dict[Any, Any], Any]]:
        """For each hook, the name of its parameter, its kind, and the dict and key under which it is stored."""
        for kind in _KINDS_OF_HOOKS:
            with plain():
                found = [*map(attrgetter(kind), self._parameters)]
            for name, hooks in zip(self._names, found, strict=True) if any(found) else ():
                for key, hook in (hooks or {}).items():
                    yield (name, kind, vars(hook), "hook") if _is_of_split(hook) else (name, kind, hooks, key)

    def wrap(self, ran: torch.Tensor | None = None) -> None:
        """For parameters that had hooks before `distribute`. `ran`: one whose hooks this pass has called already."""
        for name, kind, hooks, key in self._hooks():
            hook = hooks[key]
            hooks[key] = _wrapped(name, kind, self.terms, hook)
            if hooks[key] is not hook and self.terms.of_replicas and self._parameters[self._names.index(name)] is ran:
                self.terms.reject(
                    f'a hook of "{name}" has got the gradient of one replica, not the whole, and could not be checked: '
                    "register all hooks of this parameter before distribute(), or all after it"
                )

    def remove(self) -> None:
        """Undo `wrap`."""
        while self._wrapping:
            self._wrapping.pop().wrap = None
        for _, _, hooks, key in self._hooks():
            if isinstance(hooks[key], _Hook):
                hooks[key] = hooks[key].function


class _Hook:
    """Calls a hook with a `GradientTerm`."""

    def __init__(self, function: Function, name: str, terms: Terms, *, gets_parameter: bool) -> None:
        self.function, self._name, self._terms, self._gets_parameter = function, name, terms, gets_parameter
        self.__module__ = getattr(function, "__module__", "")  # it is still the user's
        self._dependences: dict[tuple[int, str, bool], _Dependence] = {}
        self._num_operations = 0
        self._has_read = self._has_changed = self._is_running = False

    @property
    def _is_summed(self) -> bool:
        """Whether the hook is called several times where one process would call it once, or with the sum so far."""
        return self._terms.of_micro_batches or (self._gets_parameter and self._terms.is_apart())

    def __call__(self, given: torch.Tensor | None) -> torch.Tensor | None:
        if given is None or self._terms.has_warned or not (self._terms.of_replicas or self._is_summed):
            return self.function(given)  # type: ignore[no-any-return]
        with typed():
            gradient = given.grad if self._gets_parameter else given
            if gradient is None or gradient.is_sparse or gradient.requires_grad:
                return self.function(given)  # type: ignore[no-any-return]
            self._num_operations, self._has_read, self._has_changed, self._is_running = 0, False, False, True
            term = GradientTerm.of(gradient, self)
            try:
                result = self._with_parameter(given, term) if self._gets_parameter else self.function(term)
            finally:
                self._is_running = False
        if self._has_read and (self._has_changed or (result is not None and result is not term)):
            self.refuse("a change that depends on its values")
        return None if self._gets_parameter else _values_of(result)

    def _with_parameter(self, parameter: torch.Tensor, term: GradientTerm) -> torch.Tensor | None:
        """Returns the gradient that the hook has left."""
        with plain():
            own, parameter.grad = parameter.grad, term
        try:
            self.function(parameter)
        finally:
            with plain():
                left = parameter.grad
                if left is term:
                    parameter.grad = own
            if left is not term and isinstance(left, GradientTerm):
                parameter.grad = left.original
        if left is not term and left is not None and self._is_summed and not isinstance(left, GradientTerm):
            self.refuse("replacing p.grad")
        return left

    def compute(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """An operation on terms that this hook got."""
        name = name_of(func)
        is_in_place = name in ("__setitem__", "data=") or (name.endswith("_") and not name.endswith("__"))
        target = next(tensors_in([kwargs.get("out"), args])) if is_in_place or "out" in kwargs else None
        if self._terms.has_warned or (self._terms.may_be_read and not self._is_running):
            dependence = _Dependence.NONE
        elif target is not None and not isinstance(target, GradientTerm):
            dependence = _Dependence.OTHER
        else:
            self._num_operations += 1
            key = self._num_operations, name, self._is_summed
            if key not in self._dependences or not self._is_running:
                is_repeated = self._gets_parameter and self._is_summed
                trial = _Trial(func, args, kwargs, target, is_summed=self._is_summed, is_repeated=is_repeated)
                self._dependences[key] = trial.dependence()
            dependence = self._dependences[key]
        if dependence is _Dependence.OTHER:
            if isinstance(target, GradientTerm) or not self._terms.may_be_read:
                self.refuse(f"{name}()")
            self._has_read = True
        self._has_changed = self._has_changed or isinstance(target, GradientTerm)
        if name == "data=" and isinstance(target, GradientTerm):
            target.original.copy_(_values_of(args[1]))
            return None
        result = func(*each_tensor(args, _values_of), **each_tensor(kwargs, _values_of))
        if target is not None:
            return target if torch.is_tensor(result) else result
        return each_tensor(result, lambda x: GradientTerm.of(x, self)) if dependence is _Dependence.LINEAR else result

    def refuse(self, operation: str) -> None:
        """See `Terms.reject`."""
        whose = "micro-batch or pass" if self._is_summed else "replica"
        self._terms.reject(
            f'a hook of "{self._name}" gets the gradient of one {whose}, not the whole, so {operation} does not give '
            "the result of one process. Read or change p.grad after backward() instead, for example with "
            "torch.nn.utils.clip_grad_value_(model.parameters(), ...). A hook may multiply its gradient by a mask"
        )


class GradientTerm(TensorPart):
    """The gradient of one pass on one rank, or a linear function of it.

    Attributes:
        original: the same values, as the tensor that autograd or a split parameter has given.
    """

    precedence = 300
    original: torch.Tensor
    _hook: _Hook

    @classmethod
    def of(cls, original: torch.Tensor, hook: _Hook) -> GradientTerm:
        """With the same memory."""
        with plain():
            made: GradientTerm = torch.Tensor._make_subclass(cls, original.detach())
        made.original, made._hook = original, hook
        return made

    def describe(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """As `original` does."""
        return id(self) if name_of(func) == "__hash__" else func(self.original, *args[1:], **kwargs)

    def compute(self, func: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """See the top of this file."""
        return self._hook.compute(func, args, kwargs)

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """With the values of this rank, for `register_hook(print)`."""
        return f"GradientTerm({self.original!r})"


def _values_of(tensor: Any) -> Any:
    return tensor.original if isinstance(tensor, GradientTerm) else tensor


@dataclass(frozen=True)
class _Trial:
    """Calls an operation with random numbers instead of the terms among its arguments.

    Attributes:
        target: the term that it changes in place.
        is_summed: whether terms are added; otherwise they are averaged, so the operation may also add a constant.
        is_repeated: whether it is applied to the sum after each term, and so must change nothing the second time.
    """

    func: Function
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    target: torch.Tensor | None
    is_summed: bool
    is_repeated: bool

    def dependence(self) -> _Dependence:
        """Tried with very large numbers, which any limit changes, and with small ones, which any constant does."""
        terms = [x for x in tensors_in([self.args, self.kwargs]) if isinstance(x, GradientTerm)]
        generator, found = torch.Generator().manual_seed(0), _Dependence.NONE
        if name_of(self.func) in ("__deepcopy__", "__reduce_ex__"):
            return _Dependence.OTHER
        for scale in (1e3, 1e-3) if any(term.dtype == torch.float16 for term in terms) else (1e12, 1e-12):
            first = {
                x: (torch.rand(x.shape, generator=generator, device="cpu") + 1).to(x.device, x.dtype) for x in terms
            }
            first = {term: values * scale for term, values in first.items()}
            second = {term: -values.flatten().roll(1).view(values.shape) * 3 for term, values in first.items()}
            share = 1.0 if self.is_summed else 0.5
            both = {term: (first[term] + second[term]) * share for term in terms}
            results = [self._results(values) for values in (first, second, both)]
            if not results[0]:
                return _Dependence.OTHER
            for one, other, of_both in zip(*results, strict=True):
                if torch.equal(one, other) and self.target is None:
                    continue
                found = _Dependence.LINEAR
                if one.shape != other.shape or not _are_close(of_both, (one + other) * share):
                    return _Dependence.OTHER
                if self.is_repeated and one.shape == terms[0].shape:
                    (again, *_) = self._results({**first, terms[0]: one})
                    if not _are_close(again, one):
                        return _Dependence.OTHER
        return found

    def _results(self, values: Mapping[Any, torch.Tensor]) -> list[torch.Tensor]:
        """Empty if they are not tensors."""
        copies = {term: tensor.clone() for term, tensor in values.items()}
        args, kwargs = each_tensor((self.args, self.kwargs), lambda x: copies[x] if isinstance(x, GradientTerm) else x)
        gpus = {tensor.device for tensor in copies.values() if tensor.is_cuda}
        with torch.random.fork_rng(devices=[*gpus]), suppress(RuntimeError, ValueError):  # such as a tensor as a bool
            result = self.func(*args, **kwargs)
            return [*tensors_in(result)] if self.target is None else [copies[self.target]]
        return []


def _are_close(found: torch.Tensor, expected: torch.Tensor) -> bool:
    """Where both are finite."""
    if found.shape != expected.shape or not (found.is_floating_point() or found.is_complex()):
        return False
    are_finite = found.isfinite() & expected.isfinite()
    difference, size = (torch.where(are_finite, x, 0).abs().double().sum() for x in (found - expected, expected))
    return bool(difference <= (0.05 if found.itemsize < 4 else 1e-3) * size)
