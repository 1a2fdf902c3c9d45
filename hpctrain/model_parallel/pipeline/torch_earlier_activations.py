"""Activations that hooks or layers of earlier stages would keep for `loss_fn`.

The last stage does not compute these layers, so its `loss_fn` would find an empty list, and add up nothing. Instead it
finds placeholders, which raise ModelError if it uses them:

    kept.append(outputs)    in a hook. The last stage calls the hook with a placeholder
    self.penalty = ...      in the `forward` of a layer. During the loss the attribute is a placeholder
    penalties.append(...)   there too. During the loss the list begins with a placeholder

So that other hooks still run once for each micro-batch, the code of both sides is searched for a common variable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, NoReturn

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.function_variables import FunctionVariables, is_users_code
from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk
from hpctrain.torch_support.torch_hook_owners import is_users
from hpctrain.torch_support.torch_part import TensorPart, name_of
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_IN_HOOK = ContextVar("whether a hook is called with a placeholder", default=False)
_READING = {"item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__array__", "__format__"}


class EarlierActivations:
    """Those of the layers before the last chunk."""

    def __init__(self, module: torch.nn.Module, chunk: ModuleChunk, refuse: Callable[[str], ModelError]) -> None:
        """`chunk`: the last one of `module`. `refuse`: makes the error with a message."""
        self._placeholder = partial(_Kept.of, refuse)
        earlier = {layer for block in chunk.earlier_blocks() for layer in block.modules()}
        earlier -= {layer for block in chunk.own_blocks().values() for layer in block.modules()}
        layers = self._layers = {name: layer for name, layer in module.named_modules() if layer in earlier}
        self._not_called = {*map(id, module.modules())}
        self._hooks: list[tuple[str, Callable[[torch.Tensor], object]]] = []
        self._attributes: list[tuple[str, str]] = []
        self._lists: list[tuple[str, list[Any]]] = []
        self._one_of_each = {type(layer): layer for layer in layers.values() if is_users_code(type(layer).forward)}
        of_classes = {kind: self._variables(layer.forward) for kind, layer in self._one_of_each.items()}
        written = {name: of_classes[type(layer)] for name, layer in layers.items() if type(layer) in of_classes}
        self._assigned = [(name, attribute) for name, found in written.items() for attribute in found.assigned]
        self._filled = {  # lists to which layers may append, by their `id`
            key: (name, kept)
            for name, found in written.items()
            if "append" in found.names and found.lists
            for key, kept in self._variables(layers[name].forward).lists.items()
        }

    def _variables(self, function: Any, also: Iterable[Any] = ()) -> FunctionVariables:
        return FunctionVariables(function, self._not_called, also)

    def expect(self, loss_fn: Any) -> None:
        """Find what this function may read, before each step."""
        hooks = [
            (name, hook, partial(_call_hook, layer, key, hook, is_pre_hook=hooks is layer._forward_pre_hooks))
            for name, layer in self._layers.items()
            for hooks in (layer._forward_pre_hooks, layer._forward_hooks)
            for key, hook in hooks.items()
            if is_users(hook)
        ]
        self._hooks, self._attributes, self._lists = [], [], []
        if not (hooks or self._assigned or self._filled):
            return
        read = self._variables(loss_fn, self._one_of_each.values())  # it may find layers by a loop
        self._attributes = [(name, attribute) for name, attribute in self._assigned if attribute in read.names]
        self._lists = [self._filled[key] for key in read.lists if key in self._filled]
        for name, hook, call in hooks:
            written = self._variables(hook)
            if not read.places.isdisjoint(written.changed):
                self._hooks.append((name, call))
            self._attributes += [(name, attribute) for attribute in written.assigned & read.names]

    def call_hooks(self) -> None:
        """Before a pass of the last chunk, as in one process."""
        for name, call in self._hooks:
            placeholder, token = self._placeholder(name), _IN_HOOK.set(True)
            try:
                with suppress(_IsLoggedError):
                    call(placeholder)
            except Exception as error:
                raise ModelError(placeholder.refusal("")) from error
            finally:
                _IN_HOOK.reset(token)

    @contextmanager
    def in_loss(self) -> Iterator[None]:
        """Context of a call of `loss_fn`."""
        with ExitStack() as undo:
            for name, attribute in self._attributes:
                own = vars(self._layers[name])
                undo.callback(
                    partial(own.__setitem__, attribute, own[attribute])
                    if attribute in own
                    else partial(own.pop, attribute, None)
                )
                own[attribute] = self._placeholder(name)
            for name, kept in self._lists:
                if all(getattr(x, "grad_fn", None) for x in kept):  # not a list that both sides only read
                    kept.insert(0, self._placeholder(name))
                    undo.callback(_remove_placeholders, kept)
            yield


def _remove_placeholders(kept: list[Any]) -> None:
    kept[:] = [x for x in kept if not isinstance(x, _Kept)]


def _call_hook(layer: torch.nn.Module, key: int, hook: Any, x: torch.Tensor, *, is_pre_hook: bool) -> None:
    has_kwargs = key in (layer._forward_pre_hooks_with_kwargs if is_pre_hook else layer._forward_hooks_with_kwargs)
    hook(layer, (x,), *[{}] * has_kwargs, *[x] * (not is_pre_hook))


class _IsLoggedError(Exception):
    """A hook takes numbers from the activations, which no gradient passes: the stage that has them logs them."""


class _Kept(TensorPart):
    """The placeholder, and all that a hook computes from it."""

    precedence = 200
    layer: str
    error: Callable[[str], ModelError]

    @classmethod
    def of(cls, error: Callable[[str], ModelError], layer: str) -> _Kept:
        tensor = torch.empty((), requires_grad=torch.is_grad_enabled())
        cls.mark(tensor, layer=layer, error=error)
        assert isinstance(tensor, cls)
        return tensor

    def refusal(self, operation: str) -> str:
        return (
            f'"{self.layer}" or its hook keeps activations where loss_fn reads them, but an earlier part of the '
            "pipeline computes that layer: return these activations from the last block, or use shard=... or "
            "tensor=... instead of pipeline=.... To log them, keep them in a variable that loss_fn does not use"
        )

    def refuse(self, operation: str) -> NoReturn:
        raise self.error(self.refusal(operation))

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        name = name_of(func)
        is_in_place = name.removesuffix("__").endswith(("_", "setitem")) or name in ("__iadd__", "__isub__", "__imul__")
        if not _IN_HOOK.get() or (is_in_place and not isinstance(next(tensors_in([args, kwargs])), _Kept)):
            self.refuse(name)
        if name in _READING:
            raise _IsLoggedError
        return self

    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        if name_of(func) in ("shape", "size", "dim", "ndim", "numel", "__len__"):
            self.refuse(name_of(func))
        return super().describe(func, args, kwargs)
