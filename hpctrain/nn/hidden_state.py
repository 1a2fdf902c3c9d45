"""Finds arrays that a user's layer learns without listing them, such as running statistics. No checkpoint has them.

A layer may also keep the input of its last pass, or a work space. Those are overwritten before they are read. So
copies of the layer are evaluated: from before its first training pass, from after it, and with one attribute put back.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.arrays.library import on_host, package_of
from hpctrain.errors import ModelError
from hpctrain.nn.assignments import places_of
from hpctrain.nn.module import Array, Module, Saved
from hpctrain.nn.own_model import named_modules
from hpctrain.nn.own_passes import title
from hpctrain.nn.ties import reached_parameters


def watch_hidden_state(model: Module, warn: Callable[[str], None] | None = None) -> None:
    """Let the first training pass of each of the user's layers raise ModelError if the layer has such arrays.

    A loop may save them itself, so it passes `warn`.
    """
    for _, layer in named_modules(model):
        if layer.own_passes:
            layer.own_passes.first_training = partial(_checked_forward, warn=warn)


def _checked_forward(
    layer: Module, forward: Callable[[Array], Saved], x: Array, warn: Callable[[str], None] | None
) -> Saved:
    try:
        before = _copy(layer)
    except Exception:  # such as for an open file
        return forward(x)
    result = forward(x)
    with suppress(TypeError):  # the pass has added an attribute that cannot be copied
        if mistake := _changed_by_evaluation(layer, x) or _unlisted(layer, before, x):
            text = f"{title(layer, layer.own_passes.path if layer.own_passes else '')} {mistake}"
            if warn is None:
                raise ModelError(text)
            warn(text)
    return result


def _changed_by_evaluation(layer: Module, x: Array) -> str:
    if buffers := dict(layer.named_buffers()):
        _outputs(evaluated := _copy(layer), x)
        for name, array in evaluated.named_buffers():
            if not _are_equal([array], [buffers[name]]):
                return f'changes its buffer "{name}" in evaluations too: let it do that only if self.training is true'
    return ""


def _unlisted(layer: Module, before: Module, x: Array) -> str:
    for (_, array), (_, learned) in zip(before.named_buffers(), layer.named_buffers(), strict=False):
        array[...] = learned
    earlier = dict(places_of(before))
    changed = {
        place[0]
        for place, value in places_of(layer)
        if place[0] != "_saved" and not _are_equal(_arrays(value), _arrays(earlier.get(place)))
    }
    if not changed:
        return ""

    def differs(other: Module) -> bool:
        return not _are_equal(_outputs(other, x), outputs)

    def without(name: str) -> Module:
        other = _copy(layer)
        vars(other).pop(name)
        vars(other).update({key: value for key, value in vars(_copy(before)).items() if key == name})
        return other

    outputs = _outputs(_copy(layer), x)
    is_random = differs(_copy(layer))
    names = [] if is_random or not differs(_copy(before)) else [name for name in changed if differs(without(name))]
    if not names:
        return ""
    return (
        f"changes {' and '.join(f'self.{name}' for name in sorted(names))} in training, and needs that for "
        "evaluations, but no checkpoint would have it: create such arrays in __init__, change them in place, and "
        'return them from a method named_buffers(), as pairs such as ("mean", self.mean)'
    )


def _copy(layer: Module) -> Module:
    """It shares the weights, which may be large."""
    return deepcopy(layer, {id(parameter): parameter for parameter in reached_parameters(layer)})


def _outputs(layer: Module, x: Array) -> list[Array]:
    """Those of an evaluation. Empty if it fails, as that of a layer whose statistics are still None does."""
    try:
        with generators_kept(), np.errstate(all="ignore"):
            return _arrays(layer.eval().forward_pass(deepcopy(x))[0])
    except Exception:
        return []


def _arrays(value: Any) -> list[Array]:
    return [item for item in (value if isinstance(value, tuple) else [value]) if package_of(item) in ("numpy", "cupy")]


def _are_equal(arrays: Sequence[Array], others: Sequence[Array]) -> bool:
    return len(arrays) == len(others) and all(
        np.array_equal(on_host(array), on_host(other), equal_nan=array.dtype.kind == other.dtype.kind == "f")
        for array, other in zip(arrays, others, strict=True)
    )
