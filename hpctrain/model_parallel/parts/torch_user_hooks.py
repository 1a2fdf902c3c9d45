"""Shows the user's hooks whole activations, on a module that computes with the parts of this rank.

    __call__    own inputs ── whole ── pre-hooks ──┐                  ┌── hooks ── own outputs
    forward                                        └── own ── whole ──┘

Both conversions are differentiable. So hooks may keep, change and differentiate ordinary tensors, and backward hooks
get whole gradients. A module without hooks of the user converts nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, NoReturn, Protocol

import torch
from torch.nn.modules import module as torch_module

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, inlined, is_transformed
from hpctrain.torch_support.torch_hook_owners import is_users
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, is_tensor

Path = tuple[Any, ...]
"""The place of a tensor in `{"in": (args, kwargs)}` or `{"out": outputs}`: indices and keys."""


class Conversion(Protocol):
    """Between what this rank has of an activation, and all of it. All ranks that divide it."""

    def whole(self, own: torch.Tensor) -> torch.Tensor:
        """What a hook gets."""

    def own(self, whole: torch.Tensor) -> torch.Tensor:
        """What the model continues with."""


Conversions = Mapping[Path, Conversion]


def has_backward_hooks(module: torch.nn.Module) -> bool:
    """Including those for all modules."""
    everywhere = torch_module._global_backward_hooks or torch_module._global_backward_pre_hooks
    return bool(module._backward_hooks or module._backward_pre_hooks or everywhere)


def has_hooks(module: torch.nn.Module) -> bool:
    """Whether a call of the module runs hooks of the user, here or on another rank that needs this one's part."""
    for hooks in (
        module._forward_hooks,
        module._forward_pre_hooks,
        torch_module._global_forward_hooks,
        torch_module._global_forward_pre_hooks,
    ):
        if hooks and any(map(is_users, hooks.values())):
            return True
    forward = vars(module).get("forward")
    while isinstance(forward, _Forward) and not forward._call.is_for_hooks:
        forward = forward.__wrapped__
    return has_backward_hooks(module) or isinstance(forward, _Forward)


@contextmanager
def without_hooks(modules: Iterable[torch.nn.Module]) -> Iterator[None]:
    """Context in which these modules do not have the hooks of the user."""
    kinds = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"
    before = [(hooks, dict(hooks)) for module in modules for kind in kinds if (hooks := getattr(module, kind))]
    for hooks, given in before:
        for key in (key for key, hook in given.items() if is_users(hook)):
            del hooks[key]
    try:
        yield
    finally:
        for hooks, given in before:
            hooks.clear()
            hooks.update(given)


@contextmanager
def hooks_called_by(call: Callable[..., Any], modules: Iterable[torch.nn.Module]) -> Iterator[None]:
    """Context in which forward hooks and pre-hooks of these modules are `call(hook, is_pre_hook, module, *given)`."""
    replaced = [
        (hooks, key, hook, hooks is module._forward_pre_hooks)
        for module in modules
        for hooks in (module._forward_pre_hooks, module._forward_hooks)
        for key, hook in hooks.items()
    ]
    for hooks, key, hook, is_pre_hook in replaced:
        hooks[key] = partial(call, hook, is_pre_hook)
    try:
        yield
    finally:
        for hooks, key, hook, _ in replaced:
            if key in hooks:  # a hook may remove itself
                hooks[key] = hook


def refuse_pickle() -> NoReturn:
    """Raise ModelError, for a module whose hooks or methods communicate."""
    raise ModelError(
        "a model that ranks divide cannot be pickled, as by torch.save(model): save hpctrain.state_dict(model), or "
        "pickle it after hpctrain.close(model)"
    )


def by_path(nest: Any, path: Path = ()) -> Iterator[tuple[Path, torch.Tensor]]:
    """Its tensors, in the order of `tensors_in`."""
    if is_tensor(nest):
        yield path, nest
    elif isinstance(nest, tuple | list | Mapping):
        for key, item in nest.items() if isinstance(nest, Mapping) else enumerate(nest):
            yield from by_path(item, (*path, key))


@contextmanager
def counting_changes() -> Iterator[None]:
    """Context for new tensors whose `_version` is needed, which those of inference mode do not have."""
    has_graph = torch.is_grad_enabled()
    with torch.inference_mode(False), torch.set_grad_enabled(has_graph):
        yield


def shares_memory(first: torch.Tensor, second: torch.Tensor) -> bool:
    """False for tensors without memory of their own: sparse ones, and those in a transform of `torch.func`."""
    has_memory = not is_transformed() and first.layout == second.layout == torch.strided
    return has_memory and internals.is_alias_of(first, second)


class ShownTensors:
    """The whole tensors that hooks have got in a pass, and may have kept."""

    def __init__(self) -> None:
        self._shown: list[tuple[torch.Tensor, torch.Tensor, int, Conversion]] = []

    def add(self, whole: torch.Tensor, own: torch.Tensor, conversion: Conversion) -> None:
        """The model continues with `own`."""
        if internals.graph_task_id() == -1 and not own.is_inference():
            self._shown.append((whole, own, own._version, conversion))

    @eager
    def end_pass(self, *, has_raised: bool = False) -> None:
        """As in one process, they get what later layers have changed in place. All ranks."""
        shown, self._shown = self._shown, []
        for whole, own, version, conversion in () if has_raised else reversed(shown):
            if own._version != version and not shares_memory(whole, own):
                whole.copy_(conversion.whole(own))


class HookedCall:
    """Takes over `__call__` and `forward` of a module, as attributes of this module only, until `remove`.

    A subclass says when hooks need whole activations, and how they are converted.

    Attributes:
        is_for_hooks: whether it exists only while some rank has hooks on the module.
    """

    is_for_hooks = False

    def __init__(self, name: str, module: torch.nn.Module, shown: ShownTensors) -> None:
        self.name, self.module, self._shown = name, module, shown
        # Module.compile() has bound the method of the class
        call = "_call_impl" if module._compiled_call_impl is None else "_compiled_call_impl"
        self._replaced = {attribute: vars(module).get(attribute) for attribute in (call, "forward")}
        self._inner_call, self._inner_forward = getattr(module, call), module.forward
        self._of_inputs: Conversions | None = None  # from `__call__` to `forward`
        self._of_outputs: Conversions = {}  # and back
        self._given: dict[Path, torch.Tensor] = {}
        self._installed: dict[str, Any] = {call: self.call, "forward": _Forward(self)}
        self._outer: HookedCall | None = None
        if self.is_for_hooks and isinstance(self._inner_forward, _Forward):
            # Another axis converts too. This one is outside of it in `__call__`, so it must be inside in `forward`.
            outer = self._outer = self._inner_forward._call
            self._inner_forward, outer._inner_forward = outer._inner_forward, self._installed.pop("forward")
            del self._replaced["forward"]
        vars(module).update(self._installed)

    def remove(self) -> None:
        """Wrappers that others have added since then remain."""
        attributes = vars(self.module)
        if self._outer:
            self._outer._inner_forward = self._inner_forward
        for attribute, before in self._replaced.items():
            if attributes.get(attribute) is self._installed[attribute]:
                del attributes[attribute]
                attributes.update({attribute: before} if before else {})

    def __reduce__(self) -> NoReturn:
        """Raises ModelError."""
        refuse_pickle()

    def __deepcopy__(self, memo: dict[int, Any]) -> HookedCall:
        """For the copy of the module."""
        copy = memo[id(self)] = object.__new__(type(self))
        vars(copy).update(deepcopy(vars(self), memo))
        return copy

    def conversions(self, nest: Any) -> Conversions:
        """For those tensors of `{"in": ...}` or `{"out": ...}` of which this rank has only a part. All ranks."""
        raise NotImplementedError

    def call(self, *args: Any, **kwargs: Any) -> Any:
        """Instead of `__call__`."""
        raise NotImplementedError

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Instead of `forward`."""
        raise NotImplementedError

    @eager
    def call_with_wholes(self, args: Any, kwargs: Any) -> Any:
        """`__call__`, from this rank's inputs to its outputs."""
        inputs = {"in": (args, kwargs)}
        self._given, self._of_inputs = dict(by_path(inputs)), self.conversions(inputs)
        try:
            args, kwargs = self.to_whole(inputs, self._of_inputs)["in"]
            outputs = self._inner_call(*args, **kwargs)
            return self.to_own({"out": outputs}, self._of_outputs)["out"]
        finally:
            self._given, self._of_inputs = {}, None

    @eager
    def forward_of_wholes(self, forward: Callable[..., Any], of_inputs: Conversions, args: Any, kwargs: Any) -> Any:
        """`forward`, which computes with the parts of this rank, from whole inputs to whole outputs."""
        given, self._of_inputs = self._given, None
        inputs = self.to_own({"in": (args, kwargs)}, of_inputs)
        taken = [(given[path], x, x._version) for path, x in by_path(inputs) if path in of_inputs and path in given]
        args, kwargs = inputs["in"]
        outputs = {"out": forward(*args, **kwargs)}
        for original, own, version in taken:
            if own._version != version and not shares_memory(original, own):  # as by ReLU(inplace=True)
                original.copy_(own)
        self._of_outputs = self.conversions(outputs)
        return self.to_whole(outputs, self._of_outputs)["out"]

    @eager
    def to_whole(self, nest: Any, conversions: Conversions) -> Any:
        """The same structure with whole tensors."""
        return _converted(nest, conversions, lambda conversion, own: conversion.whole(own))

    @eager
    def to_own(self, nest: Any, conversions: Conversions) -> Any:
        """The same structure with the parts of this rank."""

        def take(conversion: Conversion, whole: torch.Tensor) -> torch.Tensor:
            with counting_changes():
                own = conversion.own(whole)
            self._shown.add(whole, own, conversion)
            return own

        if not conversions.keys() <= dict(by_path(nest)).keys():
            raise ModelError(
                f'a hook of "{self.name}" has removed or moved a tensor that ranks divide: return the same structure '
                "of tuples, lists and dicts"
            )
        return _converted(nest, conversions, take)


class _Forward:
    """Has the signature of the module's own `forward`, which transformers inspects."""

    def __init__(self, call: HookedCall) -> None:
        self._call = call

    @property
    def __wrapped__(self) -> Any:
        return self._call._inner_forward

    @inlined
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call.forward(*args, **kwargs)


def _converted(nest: Any, conversions: Conversions, convert: Callable[[Conversion, torch.Tensor], torch.Tensor]) -> Any:
    if not conversions:
        return nest
    paths = (path for path, _ in by_path(nest))
    return each_tensor(nest, lambda x: convert(conversions[path], x) if (path := next(paths)) in conversions else x)
