"""Finds, in the check of placements, what a rank has of the activations that the user's code can get hold of.

These are the inputs and outputs of each module, and the tensors that it keeps in attributes, also in lists and dicts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import isclose
from typing import Any, Literal

import torch

from hpctrain.layout.parts import Part
from hpctrain.model_parallel.checks.torch_recorded_pass import is_same
from hpctrain.model_parallel.parts.torch_user_hooks import Path, by_path
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain
from hpctrain.torch_support.tracing.torch_kept_tensors import kept_in, variables_of


@dataclass(frozen=True)
class Layout:
    """What each rank has of an activation.

    Attributes:
        kind: "whole"; "used in parts": the whole, but only a term of its gradient; "split": a block of one dim;
            "unknown": anything else, such as a sum over its own features.
        dim, length, side_by_side: if it is split: counted from the end; of the whole; see `Part.of`.
    """

    kind: Literal["whole", "used in parts", "split", "unknown"]
    dim: int = 0
    length: int = 0
    side_by_side: int = 1


WHOLE, USED_IN_PARTS, UNKNOWN = Layout("whole"), Layout("used in parts"), Layout("unknown")

Layouts = Mapping[str, Mapping[Path, Collection[Layout]]]
"""By the name of a module and the place of a tensor, for all calls. Attributes are at `("attribute", name)`."""


@dataclass
class _Activation:
    values: torch.Tensor
    gradient_norm: float = 0.0

    def take_gradient(self, gradient: torch.Tensor | None) -> None:
        self.gradient_norm = 0.0 if gradient is None else float(torch.linalg.vector_norm(gradient.detach()))


@dataclass
class Activations:
    """Those of one pass, by the name of a module and the place of a tensor, for each call."""

    seen: dict[tuple[str, Path], list[_Activation]] = field(default_factory=lambda: defaultdict(list))

    def record(self, model: torch.nn.Module, forward: Callable[[], Any]) -> Any:
        """The result of `forward`. Leaves hooks, for `unchanged` to remove."""
        self.seen.clear()
        for name, module in model.named_modules():
            module.register_forward_pre_hook(partial(self._keep_inputs, name), with_kwargs=True, prepend=True)
            module.register_forward_hook(partial(self._keep_outputs, name))
        old = {id(x): x for _, _, x in _in_attributes(model)}
        outputs = forward()
        for name, key, tensor in _in_attributes(model):
            if id(tensor) not in old:
                self._keep(name, {"attribute": {key: tensor}})
        return outputs

    def _keep_inputs(self, name: str, _: Any, args: Any, kwargs: Any) -> None:
        self._keep(name, {"in": (args, kwargs)})

    def _keep_outputs(self, name: str, _: Any, __: Any, outputs: Any) -> None:
        self._keep(name, {"out": outputs})

    def _keep(self, name: str, nest: Any) -> None:
        if internals.graph_task_id() != -1 or internals.are_transforms_active():
            return
        with plain():
            for path, tensor in by_path(nest):
                seen = _Activation(tensor.detach().to("cpu", copy=True))
                self.seen[name, path].append(seen)
                if tensor.grad_fn is not None:
                    tensor.register_hook(seen.take_gradient)  # type: ignore[no-untyped-call]

    def layouts(self, whole: Activations, axis: TensorAxis, side_by_side: Collection[int], rounding: float) -> Layouts:
        """Compare these of a rank with those of one process. `side_by_side`: the numbers that placements have."""
        found: dict[str, dict[Path, set[Layout]]] = defaultdict(dict)
        largest = max((seen.gradient_norm for calls in whole.seen.values() for seen in calls), default=0.0)
        for (name, path), calls in self.seen.items():
            pairs = zip(calls, whole.seen.get((name, path), ()), strict=False)
            found[name][path] = {_layout(*pair, axis, sorted(side_by_side), rounding, largest) for pair in pairs}
        return dict(found)


def _in_attributes(model: torch.nn.Module) -> Iterator[tuple[str, str, torch.Tensor]]:
    """Each with the name of its module and attribute. Other variables are common to all simulated ranks."""
    for name, module in model.named_modules():
        for key, value in variables_of(module):
            if key in vars(module):
                yield from ((name, key, tensor) for tensor in kept_in(value))


def _layout(
    own: _Activation,
    whole: _Activation,
    axis: TensorAxis,
    side_by_side: Collection[int],
    rounding: float,
    largest: float,
) -> Layout:
    if is_same(own.values, whole.values, rounding=rounding):
        is_complete = isclose(
            own.gradient_norm, whole.gradient_norm, rel_tol=max(rounding, 1e-8), abs_tol=rounding * largest / 100
        )
        return WHOLE if is_complete else USED_IN_PARTS
    if own.values.dim() == whole.values.dim():
        for dim in range(-own.values.dim(), 0):
            length = whole.values.shape[dim]
            for number in (number for number in side_by_side if length % number == 0):
                part = Part.of(length, axis.size, axis.rank, number)
                if part.size == own.values.shape[dim] < length:
                    blocks = [whole.values.narrow(dim, block.start, len(block)) for block in part.ranges]
                    if is_same(own.values, torch.cat(blocks, dim), rounding=rounding):
                        return Layout("split", dim, length, number)
    return UNKNOWN


@contextmanager
def readers_of(model: torch.nn.Module, weights: Collection[str]) -> Iterator[set[str]]:
    """Context that collects the names of the modules whose own code reads values or shapes of these weights."""
    running: list[str] = []
    readers: set[str] = set()
    named = {**dict(model.named_parameters()), **dict(model.named_buffers())}
    handles = []
    for name, module in model.named_modules():  # inside the hooks of the user
        handles.append(module.register_forward_pre_hook(partial(lambda name, *_: running.append(name), name)))
        handles.append(module.register_forward_hook(lambda *_: running.__delitem__(-1), prepend=True))
    for name in weights:
        _Watched.mark(named[name], _note=lambda: readers.update(running[-1:]))
    try:
        yield readers
    finally:
        for handle in handles:
            handle.remove()
        for name in weights:
            _Watched.unmark(named[name], "_note")


class _Watched(TensorPart):
    """A whole weight that notes its uses."""

    _note: Callable[[], None]

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        self._note()
        with plain():
            return func(*args, **kwargs)

    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        if name_of(func) in ("__len__", "nelement", "numel", "shape", "size"):
            self._note()
        return super().describe(func, args, kwargs)
